package linear

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// newEvicted returns a cluster in which the primary has evicted key, while the
// other owner still stores it.
func newEvicted(t *testing.T, key string) (cs *testCluster, primary, other *Caches) {
	cs = newTestCluster(t, 3)
	q := set(key, "1")
	q.Flags = protocol.FlagEvictable
	_, err := cs.all()[0].Change(t.Context(), q)
	require.NoError(t, err)
	time.Sleep(time.Second)
	primary, other = cs.owners(key)
	sh := &primary.shards[shardOf(q.CacheKey)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	primary.drop(sh, sh.entries[q.CacheKey])
	return cs, primary, other
}

// TestUpdateOfEvicted checks that a compare-and-swap of a value that the
// primary has evicted succeeds on the second try at the latest.
func TestUpdateOfEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, other := newEvicted(t, "a")
		var err error
		for range 2 {
			c, failed := other.Get(t.Context(), protocol.CacheKey{Cache: "c", Key: "a"}, nil)
			require.NoError(t, failed)
			q := set("a", "2")
			q.Cond, q.Base = true, c.Version()
			_, err = other.Change(t.Context(), q)
		}
		require.NoError(t, err)
		require.Equal(t, "2", get(t, other, "a"))
	})
}

// TestClearOfEvicted checks that Clear removes a replica's copy of a value that
// the primary has already evicted.
func TestClearOfEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, primary, other := newEvicted(t, "a")
		require.Equal(t, "1", get(t, other, "a"))
		require.NoError(t, primary.Clear(t.Context(), "c"))
		require.Empty(t, get(t, other, "a"))
	})
}

// TestClearRemovesNegativeEntries checks that Clear also removes cached "not
// found" results, so that the key is loaded again.
func TestClearRemovesNegativeEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		loads := 0
		load := func(context.Context) (protocol.LinearEntry, error) {
			loads++
			return protocol.LinearEntry{Flags: protocol.FlagNegative, TTL: time.Hour}, nil
		}
		for i := range 3 {
			for _, l := range cs.all() {
				_, err := l.Get(t.Context(), protocol.CacheKey{Cache: "c", Key: "a"}, load)
				require.NoError(t, err)
				require.Equal(t, i+1, loads)
			}
			require.NoError(t, cs.all()[i].Clear(t.Context(), "c"))
		}
	})
}

// TestDelayedEntryAfterEviction checks that a delayed old entry does not
// replace a newer value that has been evicted.
func TestDelayedEntryAfterEviction(t *testing.T) {
	for name, arrive := range map[string]func(l *Caches, sh *shard, c protocol.LinearEntry){
		"duplicate write": func(l *Caches, _ *shard, c protocol.LinearEntry) {
			deliver(l, c)
		},
		"shard transfer page": func(l *Caches, sh *shard, c protocol.LinearEntry) {
			l.applyPage(l.placement.Load(), sh, &protocol.ShardPage{
				Epoch:   c.Stamp.Epoch,
				Entries: []protocol.LinearEntry{c},
			})
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			_, primary, other := newEvicted(t, "a")
			q := set("a", "2")
			q.Flags = protocol.FlagEvictable
			old, err := other.Get(t.Context(), q.CacheKey, nil)
			require.NoError(t, err)
			_, err = primary.Change(t.Context(), q)
			require.NoError(t, err)
			time.Sleep(time.Second)
			other.evictShards(&protocol.LinearScan{Epoch: old.Stamp.Epoch, Scan: protocol.Scan{Cache: "c"}})
			arrive(other, &other.shards[shardOf(q.CacheKey)], old.LinearEntry)
			require.Equal(t, "2", get(t, other, "a"), name)
		})
	}
}

// TestClearOfPendingCopy delivers a commit notification after the primary has
// evicted the value and the cache has been cleared. The value must not
// reappear.
func TestClearOfPendingCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, primary, other := newEvicted(t, "a")
		c := pendingEntry(primary, set("a", "2"))
		c.Flags |= protocol.FlagEvictable
		deliver(other, c)
		require.NoError(t, primary.Clear(t.Context(), "c"))
		other.applyCommits([]protocol.Commit{{CacheKey: c.CacheKey, Stamp: c.Stamp}})
		require.Empty(t, get(t, other, "a"))
	})
}

// TestClearAcrossEpochs checks that Clear removes a value whose only remaining
// replica becomes the primary between the delete and evict steps.
func TestClearAcrossEpochs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs, primary, other := newEvicted(t, "a")
		var lists atomic.Int64
		cs.delay.Store(new(func(_, to uint64, op uint8) time.Duration {
			if op == protocol.OpLinearScan && to == other.Incarnation && lists.Add(1) > 1 &&
				other.placement.Load().current().Find(primary.Incarnation) != nil {
				return time.Hour
			}
			return 0
		}))
		third := slices.DeleteFunc(cs.all(), func(l *Caches) bool { return l == primary || l == other })[0]
		cleared := make(chan error)
		go func() { cleared <- third.Clear(t.Context(), "c") }()
		time.Sleep(100 * time.Millisecond)
		_, err := third.Change(t.Context(), set("lock", "mine"))
		require.NoError(t, err)
		cs.kill(primary)
		require.NoError(t, <-cleared)
		require.Empty(t, get(t, other, "a"))
		require.Equal(t, "mine", get(t, other, "lock"), "Clear must not delete a later write")
	})
}

// TestNoEvictionWhileKeyIsLocked checks that an entry is not evicted during a
// write to its key. Readers still see that entry, so Clear must be able to find
// it.
func TestNoEvictionWhileKeyIsLocked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, l := newEvicted(t, "a")
		c := &entry{LinearEntry: set("a", "2").LinearEntry}
		sh := &l.shards[shardOf(c.CacheKey)]
		unlock, err := sh.lockKey(t.Context(), c.CacheKey)
		require.NoError(t, err)
		l.evictFor(c.Cache, l.Capacity())
		require.True(t, sh.hasEntry(c.CacheKey))
		unlock()
		l.evictFor(c.Cache, l.Capacity())
		require.False(t, sh.hasEntry(c.CacheKey))
	})
}

// TestClearEndsARestoreFirst checks that the first step of Clear stops a
// restore in progress. Otherwise the restore could write a key between the two
// steps.
func TestClearEndsARestoreFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestCluster(t, 3).all()[0]
		require.NoError(t, l.deleteAll(t.Context(), "c", 0, false))
		require.ErrorIs(t, l.restoreEntry(t.Context(), set("a", "1").LinearEntry, false), errInUse)
	})
}

// A later Clear does not find an evicted key, so the eviction itself must
// invalidate the near cache.
func TestEvictionInvalidatesNearCache(t *testing.T) {
	var invalidated []protocol.CacheKey
	l := New(nil, Config{OnInvalidate: func(key protocol.CacheKey) { invalidated = append(invalidated, key) }})
	key := protocol.CacheKey{Cache: "c", Key: "a"}
	e := &entry{LinearEntry: protocol.LinearEntry{CacheKey: key, Flags: protocol.FlagEvictable}}
	l.evict(&l.shards[shardOf(key)], e)
	require.Equal(t, []protocol.CacheKey{key}, invalidated)
}
