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

// withNextEpoch returns a copy of g with an additional epoch that consists of
// the given members.
func withNextEpoch(g *protocol.Group, members ...protocol.GroupMember) *protocol.Group {
	after := *g
	after.Serial++
	after.Epochs = append(slices.Clone(g.Epochs), protocol.Epoch{Number: g.Current().Number + 1, Members: members})
	return &after
}

// newMember returns a member that joins the single-member group g in its next
// epoch.
func newMember(g *protocol.Group) protocol.GroupMember {
	m := g.Current().Members[0]
	m.Incarnation++
	m.Since = g.Current().Number + 1
	return m
}

// withSingleMember calls f with a single-member cluster in which key "k" has
// the value "1".
func withSingleMember(t *testing.T, f func(t *testing.T, l *Caches, g *protocol.Group)) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 1)
		l := cs.of[cs.Members[0]]
		_, err := l.Change(t.Context(), set("k", "1"))
		require.NoError(t, err)
		f(t, l, l.Group.Committed())
	})
}

// TestWriteReplicasIncludeOpenEpochs checks that writes also go to the owners
// of an earlier epoch until that epoch is closed.
func TestWriteReplicasIncludeOpenEpochs(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		after := withNextEpoch(g, newMember(g))
		require.Len(t, newPlacement(after, nil).writeReplicas(7), 2)
		after.Epochs[0].Closed = true
		require.Len(t, newPlacement(after, nil).writeReplicas(7), 1)
	})
}

// TestReplicaRejectsEarlierEpoch checks that a replica rejects entries sent by
// the primary of an earlier epoch.
func TestReplicaRejectsEarlierEpoch(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		l.Adopt(withNextEpoch(g, g.Current().Members[0]))
		slow := set("k", "late").LinearEntry
		slow.Stamp = protocol.LinearVersion{Epoch: 99}
		a := l.serveReplicate(
			t.Context(),
			&protocol.ReplicateRequest{Generation: g.Generation, Epoch: g.Current().Number, Entry: slow},
		)
		require.Equal(t, g.Current().Number+1, a.Epoch)
		require.Equal(t, "1", string(l.shards[shardOf(slow.CacheKey)].entries[slow.CacheKey].Value))
	})
}

// TestOwnerServesReadsInItsOwnEpoch checks that a read succeeds even if the
// requester and the owner have adopted different epochs.
func TestOwnerServesReadsInItsOwnEpoch(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := protocol.LinearGet{CacheKey: set("k", "").CacheKey, Epoch: g.Current().Number + 1}
		require.Equal(
			t,
			protocol.ResponseNotOwner,
			l.serveRead(t.Context(), &q).Kind,
			"a request without a generation needs a matching epoch",
		)
		q.Generation = g.Generation + 1
		require.Equal(t, protocol.ResponseNotOwner, l.serveRead(t.Context(), &q).Kind, "another group")
		q.Generation = g.Generation
		require.Equal(t, "1", string(l.serveRead(t.Context(), &q).Entry.Value))
		l.Adopt(withNextEpoch(g, newMember(g)))
		q.Epoch = g.Current().Number
		require.Equal(t, protocol.ResponseNotOwner, l.serveRead(t.Context(), &q).Kind, "member is no longer an owner")
	})
}

// TestPreviousOwnerTransfersEmptyShard checks that a previous owner also serves
// transfers of empty shards, which would otherwise be counted as lost.
func TestPreviousOwnerTransfersEmptyShard(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		l.Adopt(withNextEpoch(g, newMember(g)))
		since := g.Current().Number + 1
		page, _ := l.buildPage(
			&protocol.LinearSync{Generation: g.Generation, Epoch: since},
			&protocol.ShardRequest{Shard: shardOf(set("k", "").CacheKey) ^ 1, Since: since},
			pageBytes,
		)
		require.True(t, page.Complete)
	})
}

// TestPreviousIncarnationIsDead checks that a restarted member treats its
// previous incarnation as dead. Otherwise it would wait forever for that
// incarnation's shards.
func TestPreviousIncarnationIsDead(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		previous := ring.Member{Incarnation: 7}
		l.Group.ObserveError(previous, errUnresponsive)
		require.False(t, l.Group.IsDead(7))
		l.Group.ObserveError(previous, &mux.HandshakeError{
			Code: mux.RefusedSelf, Peer: mux.Identity{Incarnation: l.Incarnation},
		})
		require.True(t, l.Group.IsDead(7))
	})
}

// TestNewPrimaryCommitsBeforeRead checks that a new primary replicates an entry
// left pending by its predecessor before returning it, since other owners may
// not have the entry.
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

// TestClosedPrimaryRedirectsWrites checks that a primary that is shutting down
// redirects writes instead of failing them.
func TestClosedPrimaryRedirectsWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, q := newTestCluster(t, 2).all(), set("k", "v")
		for _, l := range all {
			l.Tasks.Close()
			q.Epoch, q.OpID = l.placement.Load().epochNumber(), newID()
			require.Equal(t, protocol.ResponseNotOwner, l.serveWrite(t.Context(), new(*q)).Kind)
		}
	})
}

// TestOperationIsBoundToItsEpoch checks that an operation does not execute
// after its epoch has ended. It may have run on another primary while it was
// waiting for the key lock.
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

// TestOtherGroupCannotReplicateOrTransfer checks that requests from a different
// group are rejected, even if the epoch numbers happen to match.
func TestOtherGroupCannotReplicateOrTransfer(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		c, foreign := pendingEntry(l, set("k", "foreign")), g.Generation+1<<32
		require.Zero(
			t,
			l.serveReplicate(
				t.Context(),
				&protocol.ReplicateRequest{Generation: foreign, Epoch: c.Stamp.Epoch, Entry: c},
			),
		)
		require.Equal(t, "1", get(t, l, "k"))
		page, _ := l.buildPage(
			&protocol.LinearSync{Generation: foreign, Epoch: c.Stamp.Epoch},
			&protocol.ShardRequest{Shard: shardOf(c.CacheKey)},
			pageBytes,
		)
		require.False(t, page.Complete)
	})
}

// TestTransferSourceMustBeSyncedAndCurrent checks that a member serves a shard
// transfer only if it is synced and has adopted the requester's epoch.
// Otherwise it could still accept a write from an earlier epoch after the
// transfer.
func TestTransferSourceMustBeSyncedAndCurrent(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		q := &protocol.LinearSync{
			Generation: g.Generation,
			Epoch:      g.Current().Number,
			Shards:     []protocol.ShardRequest{{Shard: shardOf(set("k", "").CacheKey), Since: g.Current().Number}},
		}
		require.True(t, l.serveTransfer(t.Context(), q)[0].Complete)
		unsynced := (q.Shards[0].Shard + 1) % ring.Shards
		l.shards[unsynced].synced = false
		pages := l.serveTransfer(
			t.Context(),
			&protocol.LinearSync{
				Generation: g.Generation,
				Epoch:      q.Epoch,
				Shards:     []protocol.ShardRequest{{Shard: unsynced, Since: q.Epoch}, q.Shards[0]},
			},
		)
		require.False(t, pages[0].Complete)
		require.NotEmpty(t, pages[1].UsedCaches, "the first complete page lists the caches in use")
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

// TestRemovedMemberIsTransferSource has a member adopt several epochs at once,
// the last of which removes it. The member is still a valid transfer source,
// because no write before its removal could commit without it.
func TestRemovedMemberIsTransferSource(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		own := g.Current().Members[0]
		after := withNextEpoch(withNextEpoch(withNextEpoch(g, own), own, newMember(g)), newMember(g))
		l.Adopt(after)
		page := l.serveTransfer(t.Context(), &protocol.LinearSync{
			Generation: g.Generation,
			Epoch:      after.Current().Number,
			Shards: []protocol.ShardRequest{
				{Shard: shardOf(set("k", "").CacheKey), Since: after.Current().Number - 1},
			},
		})[0]
		require.True(t, page.Complete)
		require.Len(t, page.Entries, 1)
	})
}
