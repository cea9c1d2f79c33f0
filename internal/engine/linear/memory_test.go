package linear

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// TestFullStoreIsNotSearched checks that a write to a full store scans the
// shards only if evictable entries exist.
func TestFullStoreIsNotSearched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestCluster(t, 1).all()[0]
		evictable := set("a", "1")
		evictable.Flags = protocol.FlagEvictable
		for _, q := range []*protocol.LinearWrite{set("b", "1"), evictable} {
			_, err := l.Change(t.Context(), q)
			require.NoError(t, err)
		}
		l.Capacity = func() int64 { return 0 }
		c := &entry{LinearEntry: set("c", "1").LinearEntry}
		require.EqualValues(t, 1, l.evictable.Load())
		l.evictFor(c.Cache, c.size())
		require.Zero(t, l.evictable.Load())
		require.EqualValues(t, 1, l.Usage("c").Entries.Load())
		for i := range l.shards {
			l.shards[i].mu.Lock()
			defer l.shards[i].mu.Unlock()
		}
		l.evictFor(c.Cache, c.size()) // deadlocks if it locks any shard
	})
}

// TestFullKeepsVersion checks that a write rejected with ErrFull leaves the
// key's version unchanged. A lock holder needs that version to release its
// lock.
func TestFullKeepsVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		primary, other := cs.owners("a")
		v, err := primary.Change(t.Context(), set("a", "1"))
		require.NoError(t, err)
		other.Capacity = func() int64 { return 1000 }
		_, err = primary.Change(t.Context(), set("a", string(make([]byte, 5000))))
		require.ErrorIs(t, err, protocol.ErrFull)
		for _, l := range cs.all() {
			require.Equal(t, "1", get(t, l, "a"))
		}
		release := del("a")
		release.Cond, release.Base = true, v.Version
		_, err = primary.Change(t.Context(), release)
		require.NoError(t, err)
	})
}

// TestLateUndo checks that a duplicate rollback entry does not overwrite a
// later pending write.
func TestLateUndo(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, _ *protocol.Group) {
		rollback := pendingEntry(l, set("k", "1"))
		rollback.Flags |= protocol.FlagRollback
		for _, c := range []protocol.LinearEntry{rollback, pendingEntry(l, set("k", "2")), rollback} {
			deliver(l, c)
		}
		require.Equal(t, "2", get(t, l, "k"))
	})
}

// TestReplayIgnoresCapacity checks that a full replica accepts an entry left
// pending by a dead primary. The write may have been acknowledged, so rejecting
// it would block the key indefinitely.
func TestReplayIgnoresCapacity(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		primary, other := newTestCluster(t, 3).owners("a")
		other.Capacity = func() int64 { return 0 }
		left := pendingEntry(primary, set("a", "left"))
		left.OpID = newID()
		deliver(primary, left)
		require.Equal(t, "left", get(t, primary, "a"))
	})
}
