package linear

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// pendingEntry returns the pending entry that l would create for q as primary.
func pendingEntry(l *Caches, q *protocol.LinearWrite) protocol.LinearEntry {
	c, sh := entry{LinearEntry: q.LinearEntry}, &l.shards[shardOf(q.CacheKey)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	l.assignVersion(sh, &c, nil)
	return c.LinearEntry
}

// deliver replicates an entry to l as if a primary had sent it.
func deliver(l *Caches, c protocol.LinearEntry) {
	l.serveReplicate(l.Ctx, new(l.replicateRequest(l.placement.Load(), &entry{LinearEntry: c, final: true})))
}

// TestRetryAtTheNextPrimary retries an operation on a new primary that has
// received both the operation's entry and a later entry for the key. The
// operation must not be applied twice, and must not be reported as successful
// unless it was committed.
func TestRetryAtTheNextPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		arrange func(first, second *protocol.LinearEntry)
		err     error
		value   string
	}{
		"replaced": {func(_, _ *protocol.LinearEntry) {}, nil, "second"},
		"expired": {func(_, c *protocol.LinearEntry) {
			c.OpID, c.Value, c.Flags = 0, nil, c.Flags|protocol.FlagTombstone
		}, nil, ""},
		"still pending": {func(first, second *protocol.LinearEntry) {
			*second = *first
		}, nil, "first"},
		"undone": {func(_, c *protocol.LinearEntry) {
			c.OpID, c.Flags = 0, c.Flags|protocol.FlagRollback
		}, errInDoubt, "second"},
		"replaced by another primary": {func(c, _ *protocol.LinearEntry) { c.Stamp.Epoch-- }, errInDoubt, "second"},
		"late": {func(first, second *protocol.LinearEntry) {
			*first, *second = *second, *first
		}, errInDoubt, "second"},
	} {
		t.Run(name, func(t *testing.T) {
			withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
				q := set("a", "first")
				q.OpID = newID()
				first, second := pendingEntry(l, q), pendingEntry(l, set("a", "second"))
				second.OpID = newID()
				c.arrange(&first, &second)
				deliver(l, first)
				deliver(l, second)
				v, err := l.Change(t.Context(), q)
				require.ErrorIs(t, err, c.err)
				if err == nil {
					require.Equal(t, first.Stamp.Version, v.Version)
				}
				require.Equal(t, c.value, get(t, l, "a"))
			})
		})
	}
}

// TestRetryOfAnEvictedWrite checks that a retry does not reapply a write whose
// entry was treated as evicted on arrival.
func TestRetryOfAnEvictedWrite(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		q := set("a", "2")
		q.Flags, q.OpID = protocol.FlagEvictable, newID()
		c := pendingEntry(l, q)
		l.shards[shardOf(q.CacheKey)].evictedWatermark = c.Stamp
		deliver(l, c)
		_, err := l.Change(t.Context(), q)
		require.ErrorIs(t, err, errInDoubt)
		require.Empty(t, get(t, l, "a"))
	})
}

// TestWriteEndsWithItsEpoch covers a write that outlasts an epoch in which
// another primary left an entry on one replica. The write must be completed
// under a version higher than that entry's.
func TestWriteEndsWithItsEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		primary, other := newTestCluster(t, 3).owners("a")
		c := &entry{LinearEntry: pendingEntry(primary, set("a", "acknowledged")), decidedHere: true}
		left := pendingEntry(primary, set("a", "left"))
		c.Stamp.Epoch, left.Stamp.Epoch = 0, left.Stamp.Epoch-1
		deliver(primary, c.LinearEntry)
		deliver(other, left)
		shardID := shardOf(c.CacheKey)
		require.ErrorIs(t, primary.replicate(t.Context(), &primary.shards[shardID], shardID, c), errNotPrimary)
		require.ErrorIs(
			t,
			primary.undo(t.Context(), &primary.shards[shardID], shardID, set("a", ""), nil),
			errNotPrimary,
		)
		require.Equal(t, "acknowledged", get(t, primary, "a"))
		synctest.Wait()
		require.Equal(t, "acknowledged", string(other.shards[shardID].entries[c.CacheKey].Value))
	})
}

// TestRejectionOverwritesEarlierAttempt covers a write whose first attempt
// reached only one replica. Once the retry has been rejected, that replica must
// not commit the first attempt.
func TestRejectionOverwritesEarlierAttempt(t *testing.T) {
	for _, refusal := range []error{protocol.ErrFull, protocol.ErrConflict} {
		synctest.Test(t, func(t *testing.T) {
			cs := newTestCluster(t, 3)
			primary, other := cs.owners("a")
			_, err := primary.Change(t.Context(), set("a", "1"))
			require.NoError(t, err)
			q := set("a", "refused")
			q.OpID, q.Epoch = newID(), primary.placement.Load().epochNumber()
			q.Retry, q.Cond = true, refusal == protocol.ErrConflict
			deliver(other, pendingEntry(primary, q))
			primary.Capacity = func() int64 { return 0 }
			require.ErrorIs(t, primary.serveWrite(t.Context(), q).Err, refusal)
			cs.kill(primary)
			require.Equal(t, "1", get(t, other, "a"))
		})
	}
}

// TestConflictsDoNotLeakAttempts checks that failed conditional writes are
// cleaned up. Callers that poll for a lock produce many of them.
func TestConflictsDoNotLeakAttempts(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		time.Sleep(tombstoneTTL)
		q := set("k", "mine")
		q.Cond = true
		_, err := l.Change(t.Context(), q)
		require.ErrorIs(t, err, protocol.ErrConflict)
		time.Sleep(tombstoneTTL)
		synctest.Wait()
		require.Empty(t, l.shards[shardOf(q.CacheKey)].attempts)
	})
}
