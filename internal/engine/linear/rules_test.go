package linear

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/local"
)

// next returns what the group of one member agrees on when others take its place in another epoch.
func next(g *protocol.Group, members ...protocol.GroupMember) *protocol.Group {
	after := *g
	after.Serial++
	after.Epochs = append(slices.Clone(g.Epochs), protocol.Epoch{Number: g.Present().Number + 1, Members: members})
	return &after
}

// other returns a member that started after the only one of a group.
func other(g *protocol.Group) protocol.GroupMember {
	m := g.Present().Members[0]
	m.Incarnation++
	m.Since = g.Present().Number + 1
	return m
}

// alone calls f with the caches of the only member of a group, which have a value.
func alone(t *testing.T, f func(t *testing.T, l *Caches, g *protocol.Group)) {
	synctest.Test(t, func(t *testing.T) {
		cs := newCaches(t, 1)
		l := cs.of[cs.Members[0]]
		_, err := l.Change(t.Context(), set("k", "1"))
		require.NoError(t, err)
		f(t, l, l.Group.Agreed())
	})
}

// TestWhoMayAnswerHasAWrite: a write goes to those who go by an epoch before, too, until that is closed.
func TestWhoMayAnswerHasAWrite(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		after := next(g, other(g))
		require.Len(t, newPlan(after, nil).holders(7), 2)
		after.Epochs[0].Closed = true
		require.Len(t, newPlan(after, nil).holders(7), 1)
	})
}

// TestAnEarlierEpochWritesNoMore: what a primary of an earlier epoch sends is refused.
func TestAnEarlierEpochWritesNoMore(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		l.Adopt(next(g, g.Present().Members[0]))
		late := set("k", "late").LinearEntry
		late.Stamp = protocol.LinearVersion{Epoch: 99}
		a := l.hold(t.Context(), &protocol.Hold{Generation: g.Generation, Epoch: g.Present().Number, Cell: late})
		require.Equal(t, g.Present().Number+1, a.Epoch)
		require.Equal(t, "1", string(l.shards[shardOf(late.Name)].cells[late.Name].Value))
	})
}

// TestOwnerAnswersByItsOwnEpoch: a read does not wait until asker and owner have heard of the same epoch.
func TestOwnerAnswersByItsOwnEpoch(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := protocol.Find{Name: set("k", "").Name, Epoch: g.Present().Number + 1}
		require.Equal(t, protocol.AnswerElsewhere, l.find(t.Context(), &q).Kind, "an owner that resolves a pending cell asks so")
		q.Generation = g.Generation + 1
		require.Equal(t, protocol.AnswerElsewhere, l.find(t.Context(), &q).Kind, "another group")
		q.Generation = g.Generation
		require.Equal(t, "1", string(l.find(t.Context(), &q).Cell.Value))
		l.Adopt(next(g, other(g)))
		q.Epoch = g.Present().Number
		require.Equal(t, protocol.AnswerElsewhere, l.find(t.Context(), &q).Kind, "it is no owner any more")
	})
}

// TestFormerOwnerGivesAnEmptyShard: else it counts as lost.
func TestFormerOwnerGivesAnEmptyShard(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		l.Adopt(next(g, other(g)))
		since := g.Present().Number + 1
		page, _ := l.page(&protocol.Want{Generation: g.Generation, Epoch: since}, &protocol.WantedShard{Shard: shardOf(set("k", "").Name) ^ 1, Since: since}, pageBytes)
		require.True(t, page.Has)
	})
}

// TestProcessBeforeThisOneIsDead: else a restarted member waits for ever for what that one had.
func TestProcessBeforeThisOneIsDead(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		require.False(t, l.isDead(l.plan.Load(), 7, errSilent))
		require.True(t, l.isDead(l.plan.Load(), 7, &mux.HandshakeError{Code: mux.RefusedSelf}))
	})
}

// TestNextPrimarySettlesBeforeItAnswers: other owners may lack what the primary before left pending.
func TestNextPrimarySettlesBeforeItAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newCaches(t, 2).all()
		left := set("k", "left").LinearEntry
		p := all[0].plan.Load()
		if !p.isPrimary(all[0].Incarnation, shardOf(left.Name)) {
			slices.Reverse(all)
		}
		left.Flags, left.Stamp = protocol.FlagPending, protocol.LinearVersion{V: all[0].HLC.Next()}
		deliver(all[0], left)
		for _, l := range all {
			require.Equal(t, "left", get(t, l, "k"))
		}
	})
}

// TestClosedPrimaryLeavesWritesToTheNext: its end is no outcome for callers elsewhere.
func TestClosedPrimaryLeavesWritesToTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, q := newCaches(t, 2).all(), set("k", "v")
		for _, l := range all {
			l.Tasks.End()
			q.Epoch, q.Op = l.plan.Load().number(), newID()
			require.Equal(t, protocol.AnswerElsewhere, l.change(t.Context(), new(*q)).Kind)
		}
	})
}

// TestAnOperationIsOfOneEpoch: one that waited for its turn may have taken place elsewhere since.
func TestAnOperationIsOfOneEpoch(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := set("k", "late")
		number := shardOf(q.Name)
		q.Epoch = g.Present().Number
		l.Adopt(next(g, g.Present().Members[0]))
		_, err := l.carryOut(t.Context(), &l.shards[number], number, q)
		require.ErrorIs(t, err, errMoved)
	})
}

// Two groups that are about to meet may have epochs of the same number.
func TestAnotherGroupNeitherWritesNorCopies(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		c, foreign := decided(l, set("k", "foreign")), g.Generation+1<<32
		require.Zero(t, l.hold(t.Context(), &protocol.Hold{Generation: foreign, Epoch: c.Stamp.Epoch, Cell: c}))
		require.Equal(t, "1", get(t, l, "k"))
		page, _ := l.page(&protocol.Want{Generation: foreign, Epoch: c.Stamp.Epoch}, &protocol.WantedShard{Shard: shardOf(c.Name)}, pageBytes)
		require.False(t, page.Has)
	})
}

// TestWhoGivesACopy: only who has everything does, and only in the asker's epoch, as it could take a write of an
// earlier one afterwards.
func TestWhoGivesACopy(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := &protocol.Want{Generation: g.Generation, Epoch: g.Present().Number, Shards: []protocol.WantedShard{{Shard: shardOf(set("k", "").Name), Since: g.Present().Number}}}
		require.True(t, l.give(t.Context(), q)[0].Has)
		lacking := (q.Shards[0].Shard + 1) % ring.Shards
		l.shards[lacking].filled = false
		pages := l.give(t.Context(), &protocol.Want{Generation: g.Generation, Epoch: q.Epoch, Shards: []protocol.WantedShard{{Shard: lacking, Since: q.Epoch}, q.Shards[0]}})
		require.False(t, pages[0].Has)
		require.NotEmpty(t, pages[1].Used, "what the asker takes in says which caches are in use")
		q.Epoch++
		page := l.give(t.Context(), q)[0]
		require.False(t, page.Has)
		require.Less(t, page.Epoch, q.Epoch)

		joiner := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: l.Clock})
		defer joiner.Tasks.End()
		joiner.Incarnation = other(g).Incarnation
		lacks := New(joiner, l.Config)
		lacks.Group = l.Group
		lacks.Adopt(next(g, g.Present().Members[0], other(g)))
		page = lacks.give(t.Context(), q)[0]
		require.False(t, page.Has)
		require.Equal(t, q.Epoch, page.Since)
	})
}

// TestWhoIsLeftOutKnowsSinceWhen: a member hears late of epochs in which it was, and of one in which it is not.
// It has all that was written before that one, since nobody could write without it.
func TestWhoIsLeftOutKnowsSinceWhen(t *testing.T) {
	alone(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		own := g.Present().Members[0]
		after := next(next(next(g, own), own, other(g)), other(g))
		l.Adopt(after)
		page := l.give(t.Context(), &protocol.Want{Generation: g.Generation, Epoch: after.Present().Number, Shards: []protocol.WantedShard{
			{Shard: shardOf(set("k", "").Name), Since: after.Present().Number - 1},
		}})[0]
		require.True(t, page.Has)
		require.Len(t, page.Cells, 1)
	})
}
