package linear

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// decided returns the pending cell that a member would make of a write.
func pendingEntry(l *Caches, q *protocol.LinearWrite) protocol.LinearEntry {
	c, sh := entry{LinearEntry: q.LinearEntry}, &l.shards[shardOf(q.CacheKey)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	l.assignVersion(sh, &c, nil)
	return c.LinearEntry
}

// deliver gives a member a cell as a primary does.
func deliver(l *Caches, c protocol.LinearEntry) {
	l.serveReplicate(l.Ctx, new(l.replicateRequest(l.placement.Load(), &entry{LinearEntry: c, final: true})))
}

// A member got the cell of an operation, and another cell after it. Then it became the primary, and the caller tries
// again. The operation must not take place twice, nor count as done unless it is.
func TestRetryAtTheNextPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		arrange func(first, hedgeResp *protocol.LinearEntry)
		err     error
		value   string
	}{
		"replaced":                    {func(_, _ *protocol.LinearEntry) {}, nil, "second"},
		"expired":                     {func(_, c *protocol.LinearEntry) { c.OpID, c.Value, c.Flags = 0, nil, c.Flags|protocol.FlagTombstone }, nil, ""},
		"still pending":               {func(first, hedgeResp *protocol.LinearEntry) { *hedgeResp = *first }, nil, "first"},
		"undone":                      {func(_, c *protocol.LinearEntry) { c.OpID, c.Flags = 0, c.Flags|protocol.FlagRollback }, errInDoubt, "second"},
		"replaced by another primary": {func(c, _ *protocol.LinearEntry) { c.Stamp.Epoch-- }, errInDoubt, "second"},
		"late":                        {func(first, hedgeResp *protocol.LinearEntry) { *first, *hedgeResp = *hedgeResp, *first }, errInDoubt, "second"},
	} {
		t.Run(name, func(t *testing.T) {
			withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
				q := set("a", "first")
				q.OpID = newID()
				first, hedgeResp := pendingEntry(l, q), pendingEntry(l, set("a", "second"))
				hedgeResp.OpID = newID()
				c.arrange(&first, &hedgeResp)
				deliver(l, first)
				deliver(l, hedgeResp)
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

// A write that counted as evicted when it came does not take place again.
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

// A write outlasts an epoch in which another primary left a cell with one holder. It goes on with a later stamp.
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
		require.ErrorIs(t, primary.undo(t.Context(), &primary.shards[shardID], shardID, set("a", ""), nil), errNotPrimary)
		require.Equal(t, "acknowledged", get(t, primary, "a"))
		synctest.Wait()
		require.Equal(t, "acknowledged", string(other.shards[shardID].entries[c.CacheKey].Value))
	})
}

// The first attempt at a write came to one replica only, which must not complete it once the second one is refused.
func TestRejectionOverwritesEarlierAttempt(t *testing.T) {
	for _, refusal := range []error{protocol.ErrFull, protocol.ErrConflict} {
		synctest.Test(t, func(t *testing.T) {
			cs := newTestCluster(t, 3)
			primary, other := cs.owners("a")
			_, err := primary.Change(t.Context(), set("a", "1"))
			require.NoError(t, err)
			q := set("a", "refused")
			q.OpID, q.Epoch, q.Retry, q.Cond = newID(), primary.placement.Load().epochNumber(), true, refusal == protocol.ErrConflict
			deliver(other, pendingEntry(primary, q))
			primary.Capacity = func() int64 { return 0 }
			require.ErrorIs(t, primary.change(t.Context(), q).Err, refusal)
			cs.kill(primary)
			require.Equal(t, "1", get(t, other, "a"))
		})
	}
}

// Callers that wait for a lock try again and again.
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
