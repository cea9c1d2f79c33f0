package linear

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// evictKey evicts a key of the cache "c" from one member.
func evictKey(l *Caches, key string) {
	n := protocol.CacheKey{Cache: "c", Key: key}
	sh := &l.shards[shardOf(n)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	l.evict(sh, sh.entries[n])
}

// requireListed checks the results of Scan, Count and Pages for the cache "c".
func requireListed(t *testing.T, l *Caches, want map[string]string) {
	t.Helper()
	got := make(map[string]string)
	for from := (protocol.Cursor{}); ; {
		page, next, err := l.Scan(t.Context(), "c", from, 3, true)
		require.NoError(t, err)
		for _, e := range page {
			require.NotContains(t, got, e.Key, "key listed twice")
			got[e.Key] = string(e.Value)
		}
		if from = next; next == (protocol.Cursor{}) {
			break
		}
	}
	require.Equal(t, want, got)
	count, err := l.Count(t.Context(), "c")
	require.NoError(t, err)
	require.Equal(t, len(want), count)
	saved, _, err := l.Pages(t.Context(), protocol.Cursor{})
	require.NoError(t, err)
	require.Len(t, saved, len(want))
}

// TestScanOfEvicted checks that a scan lists the current value of every key that
// any owner stores, exactly once.
func TestScanOfEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		l, want := cs.all()[0], make(map[string]string)
		write := func(key, value string) {
			q := set(key, value)
			q.Flags, want[key] = protocol.FlagEvictable, value
			_, err := l.Change(t.Context(), q)
			require.NoError(t, err)
		}
		for i := range 50 {
			key := fmt.Sprint(i)
			write(key, "old")
			primary, replica := cs.owners(key)
			switch i % 5 {
			case 0:
				evictKey(primary, key)
			case 1:
				evictKey(replica, key)
			case 2:
				evictKey(primary, key)
				write(key, "new")
			case 3:
				evictKey(primary, key)
				_, err := l.Change(t.Context(), del(key))
				require.NoError(t, err)
				delete(want, key)
			}
		}
		for _, l := range cs.all() {
			requireListed(t, l, want)
		}

		// The primary evicts a value before the replica learns of its commit.
		cs.delay.Store(new(func(_, _ uint64, op uint8) time.Duration {
			if op == protocol.OpCommit {
				return callTimeout / 2
			}
			return 0
		}))
		primary, replica := cs.owners("late")
		write("late", "committed")
		evictKey(primary, "late")
		requireListed(t, l, want)

		// The replica has a value that is never committed.
		e := pendingEntry(primary, set("late", "uncommitted"))
		e.Flags |= protocol.FlagEvictable
		deliver(replica, e)
		delete(want, "late")
		requireListed(t, l, want)
	})
}
