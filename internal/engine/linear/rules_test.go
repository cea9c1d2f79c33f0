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
func withNextEpoch(g *protocol.Group, members ...protocol.GroupMember) *protocol.Group {
	after := *g
	after.Serial++
	after.Epochs = append(slices.Clone(g.Epochs), protocol.Epoch{Number: g.Current().Number + 1, Members: members})
	return &after
}

// other returns a member that started after the only one of a group.
func newMember(g *protocol.Group) protocol.GroupMember {
	m := g.Current().Members[0]
	m.Incarnation++
	m.Since = g.Current().Number + 1
	return m
}

// alone calls f with the caches of the only member of a group, which have a value.
func withSingleMember(t *testing.T, f func(t *testing.T, l *Caches, g *protocol.Group)) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 1)
		l := cs.of[cs.Members[0]]
		_, err := l.Change(t.Context(), set("k", "1"))
		require.NoError(t, err)
		f(t, l, l.Group.Committed())
	})
}

// TestWhoMayAnswerHasAWrite: a write goes to those who go by an epoch before, too, until that is closed.
func TestWriteReplicasIncludeOpenEpochs(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		after := withNextEpoch(g, newMember(g))
		require.Len(t, newPlacement(after, nil).writeReplicas(7), 2)
		after.Epochs[0].Closed = true
		require.Len(t, newPlacement(after, nil).writeReplicas(7), 1)
	})
}

// TestAnEarlierEpochWritesNoMore: what a primary of an earlier epoch sends is refused.
func TestReplicaRejectsEarlierEpoch(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		l.Adopt(withNextEpoch(g, g.Current().Members[0]))
		slow := set("k", "late").LinearEntry
		slow.Stamp = protocol.LinearVersion{Epoch: 99}
		a := l.serveReplicate(t.Context(), &protocol.ReplicateRequest{Generation: g.Generation, Epoch: g.Current().Number, Entry: slow})
		require.Equal(t, g.Current().Number+1, a.Epoch)
		require.Equal(t, "1", string(l.shards[shardOf(slow.CacheKey)].entries[slow.CacheKey].Value))
	})
}

// TestOwnerAnswersByItsOwnEpoch: a read does not wait until asker and owner have heard of the same epoch.
func TestOwnerServesReadsInItsOwnEpoch(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := protocol.LinearGet{CacheKey: set("k", "").CacheKey, Epoch: g.Current().Number + 1}
		require.Equal(t, protocol.ResponseNotOwner, l.find(t.Context(), &q).Kind, "an owner that resolves a pending cell asks so")
		q.Generation = g.Generation + 1
		require.Equal(t, protocol.ResponseNotOwner, l.find(t.Context(), &q).Kind, "another group")
		q.Generation = g.Generation
		require.Equal(t, "1", string(l.find(t.Context(), &q).Entry.Value))
		l.Adopt(withNextEpoch(g, newMember(g)))
		q.Epoch = g.Current().Number
		require.Equal(t, protocol.ResponseNotOwner, l.find(t.Context(), &q).Kind, "it is no owner any more")
	})
}

// TestFormerOwnerGivesAnEmptyShard: else it counts as lost.
func TestPreviousOwnerTransfersEmptyShard(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		l.Adopt(withNextEpoch(g, newMember(g)))
		since := g.Current().Number + 1
		page, _ := l.buildPage(&protocol.LinearSync{Generation: g.Generation, Epoch: since}, &protocol.ShardRequest{Shard: shardOf(set("k", "").CacheKey) ^ 1, Since: since}, pageBytes)
		require.True(t, page.Complete)
	})
}

// TestProcessBeforeThisOneIsDead: else a restarted member waits for ever for what that one had.
func TestPreviousIncarnationIsDead(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		require.False(t, l.isDead(l.placement.Load(), 7, errUnresponsive))
		require.True(t, l.isDead(l.placement.Load(), 7, &mux.HandshakeError{Code: mux.RefusedSelf}))
	})
}

// TestNextPrimarySettlesBeforeItAnswers: other owners may lack what the primary before left pending.
func TestNewPrimaryCommitsBeforeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestCluster(t, 2).all()
		left := set("k", "left").LinearEntry
		p := all[0].placement.Load()
		if !p.isPrimary(all[0].Incarnation, shardOf(left.CacheKey)) {
			slices.Reverse(all)
		}
		left.Flags, left.Stamp = protocol.FlagPending, protocol.LinearVersion{Version: all[0].HLC.Next()}
		deliver(all[0], left)
		for _, l := range all {
			require.Equal(t, "left", get(t, l, "k"))
		}
	})
}

// TestClosedPrimaryLeavesWritesToTheNext: its end is no outcome for callers elsewhere.
func TestClosedPrimaryRedirectsWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, q := newTestCluster(t, 2).all(), set("k", "v")
		for _, l := range all {
			l.Tasks.Close()
			q.Epoch, q.OpID = l.placement.Load().epochNumber(), newID()
			require.Equal(t, protocol.ResponseNotOwner, l.change(t.Context(), new(*q)).Kind)
		}
	})
}

// TestAnOperationIsOfOneEpoch: one that waited for its turn may have taken place elsewhere since.
func TestOperationIsBoundToItsEpoch(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := set("k", "late")
		shardID := shardOf(q.CacheKey)
		q.Epoch = g.Current().Number
		l.Adopt(withNextEpoch(g, g.Current().Members[0]))
		_, err := l.execute(t.Context(), &l.shards[shardID], shardID, q)
		require.ErrorIs(t, err, errNotPrimary)
	})
}

// Two groups that are about to meet may have epochs of the same number.
func TestOtherGroupCannotReplicateOrTransfer(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		c, foreign := pendingEntry(l, set("k", "foreign")), g.Generation+1<<32
		require.Zero(t, l.serveReplicate(t.Context(), &protocol.ReplicateRequest{Generation: foreign, Epoch: c.Stamp.Epoch, Entry: c}))
		require.Equal(t, "1", get(t, l, "k"))
		page, _ := l.buildPage(&protocol.LinearSync{Generation: foreign, Epoch: c.Stamp.Epoch}, &protocol.ShardRequest{Shard: shardOf(c.CacheKey)}, pageBytes)
		require.False(t, page.Complete)
	})
}

// TestWhoGivesACopy: only who has everything does, and only in the asker's epoch, as it could take a write of an
// earlier one afterwards.
func TestTransferSourceMustBeSyncedAndCurrent(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := &protocol.LinearSync{Generation: g.Generation, Epoch: g.Current().Number, Shards: []protocol.ShardRequest{{Shard: shardOf(set("k", "").CacheKey), Since: g.Current().Number}}}
		require.True(t, l.serveTransfer(t.Context(), q)[0].Complete)
		unsynced := (q.Shards[0].Shard + 1) % ring.Shards
		l.shards[unsynced].synced = false
		pages := l.serveTransfer(t.Context(), &protocol.LinearSync{Generation: g.Generation, Epoch: q.Epoch, Shards: []protocol.ShardRequest{{Shard: unsynced, Since: q.Epoch}, q.Shards[0]}})
		require.False(t, pages[0].Complete)
		require.NotEmpty(t, pages[1].UsedCaches, "what the asker takes in says which caches are in use")
		q.Epoch++
		page := l.serveTransfer(t.Context(), q)[0]
		require.False(t, page.Complete)
		require.Less(t, page.Epoch, q.Epoch)

		joiner := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: l.Clock})
		defer joiner.Tasks.Close()
		joiner.Incarnation = newMember(g).Incarnation
		syncing := New(joiner, l.Config)
		syncing.Group = l.Group
		syncing.Adopt(withNextEpoch(g, g.Current().Members[0], newMember(g)))
		page = syncing.serveTransfer(t.Context(), q)[0]
		require.False(t, page.Complete)
		require.Equal(t, q.Epoch, page.Since)
	})
}

// TestWhoIsLeftOutKnowsSinceWhen: a member hears late of epochs in which it was, and of one in which it is not.
// It has all that was written before that one, since nobody could write without it.
func TestRemovedMemberIsTransferSource(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		own := g.Current().Members[0]
		after := withNextEpoch(withNextEpoch(withNextEpoch(g, own), own, newMember(g)), newMember(g))
		l.Adopt(after)
		page := l.serveTransfer(t.Context(), &protocol.LinearSync{Generation: g.Generation, Epoch: after.Current().Number, Shards: []protocol.ShardRequest{
			{Shard: shardOf(set("k", "").CacheKey), Since: after.Current().Number - 1},
		}})[0]
		require.True(t, page.Complete)
		require.Len(t, page.Entries, 1)
	})
}
