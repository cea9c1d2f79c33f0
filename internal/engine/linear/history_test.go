package linear

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// dropHistory removes the whole history of l, as if memory were short.
func dropHistory(l *Caches) {
	l.trimQueue(&l.history.tombstones, 0, 0)
	l.trimQueue(&l.history.operations, 0, 0)
}

// TestForgottenOperation repeats an operation whose record has been removed. It
// must not overwrite a later write, on the same primary or on a new owner.
func TestForgottenOperation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		primary, _ := cs.owners("a")
		first, start := set("a", "1"), time.Now()
		for _, q := range []*protocol.LinearWrite{first, set("a", "2")} {
			_, err := primary.Change(t.Context(), q)
			require.NoError(t, err)
		}
		time.Sleep(time.Second)
		for _, l := range cs.all() {
			dropHistory(l)
		}
		require.Equal(t, protocol.ResponseExpired, primary.serveWrite(t.Context(), first).Kind, "delayed duplicate")

		retry := func() {
			l, _ := cs.owners("a")
			q := *first
			q.Epoch, q.Sent, q.Age = l.placement.Load().epochNumber(), l.Clock.Elapsed(), time.Since(start)
			require.ErrorIs(t, l.serveWrite(t.Context(), &q).Err, errForgotten)
			require.Equal(t, "2", get(t, l, "a"))
		}
		retry()
		for range 2 { // The second new primary has received the shard by transfer.
			cs.Start(&grouptest.Member{})
			time.Sleep(3 * time.Second)
			primary, _ = cs.owners("a")
			cs.kill(primary)
			time.Sleep(5 * time.Second)
			retry()
		}
		primary, _ = cs.owners("a")
		_, err := primary.Change(t.Context(), set("a", "3"))
		require.NoError(t, err, "a new operation")
	})
}

// TestDelayedEntryAfterTombstoneRemoval delivers an old request after the key
// has been deleted and its tombstone removed. The value must not reappear when
// the replica becomes the primary.
func TestDelayedEntryAfterTombstoneRemoval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		primary, other := cs.owners("a")
		delayed := primary.replicateRequest(
			primary.placement.Load(), &entry{LinearEntry: pendingEntry(primary, set("a", "1"))})
		_, err := primary.Change(t.Context(), del("a"))
		require.NoError(t, err)
		time.Sleep(time.Second)
		dropHistory(other)
		cs.kill(primary)
		other.serveReplicate(t.Context(), &delayed)
		require.Empty(t, get(t, other, "a"))
	})
}

// TestSyncingShardKeepsTombstones checks that a transfer page cannot bring back
// a value that was deleted while the page was in flight.
func TestSyncingShardKeepsTombstones(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		old, tombstone := pendingEntry(l, set("a", "1")), pendingEntry(l, del("a"))
		p, sh := l.placement.Load(), &l.shards[shardOf(old.CacheKey)]
		sh.mu.Lock()
		sh.synced = false
		sh.mu.Unlock()
		deliver(l, tombstone)
		l.applyCommits([]protocol.Commit{{CacheKey: old.CacheKey, Stamp: tombstone.Stamp}})
		dropHistory(l)
		l.applyPage(p, sh, &protocol.ShardPage{Epoch: p.epochNumber(), Entries: []protocol.LinearEntry{old}})
		l.markSynced(p, shardOf(old.CacheKey))
		require.Empty(t, get(t, l, "a"))
		time.Sleep(time.Second)
		require.False(t, sh.hasEntry(old.CacheKey))
	})
}
