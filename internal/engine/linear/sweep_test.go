package linear

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// TestLoadsDoNotLeakState checks that the sweeper removes all state of loads
// whose value was not stored or whose caller disappeared.
func TestLoadsDoNotLeakState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 1)
		l := cs.all()[0]
		for i := range 10 {
			_, err := l.Get(
				t.Context(),
				protocol.CacheKey{Cache: "c", Key: fmt.Sprint(i)},
				func(context.Context) (protocol.LinearEntry, error) {
					return protocol.LinearEntry{Flags: protocol.FlagTransient}, nil
				},
			)
			require.NoError(t, err)
			a := l.serveRead(
				t.Context(),
				&protocol.LinearGet{
					CacheKey: protocol.CacheKey{Cache: "gone", Key: fmt.Sprint(i)},
					Epoch:    l.placement.Load().epochNumber(),
					LoadID:   newID(),
				},
			)
			require.Equal(t, protocol.ResponseLoad, a.Kind)
		}
		time.Sleep(tombstoneTTL + time.Second)
		for i := range l.shards {
			sh := &l.shards[i]
			sh.mu.RLock()
			require.Empty(t, sh.attempts)
			require.Empty(t, sh.records)
			require.Empty(t, sh.loadsByKey)
			require.Empty(t, sh.loadsByID)
			require.Zero(t, sh.sweepAt)
			sh.mu.RUnlock()
		}
	})
}

// TestManyWritesOfOneKey checks that a shard can be transferred even if it has
// more operation records than fit in a page.
func TestManyWritesOfOneKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 1)
		l := cs.all()[0]
		_, err := l.Change(t.Context(), set("a", "1"))
		require.NoError(t, err)
		sh := &l.shards[shardOf(protocol.CacheKey{Cache: "c", Key: "a"})]
		sh.mu.Lock()
		for range protocol.MaxBatchItems {
			sh.recordOp(newID(), opRecord{at: l.Clock.Elapsed()})
		}
		sh.mu.Unlock()
		cs.Start(&grouptest.Member{})
		cs.Await(5*time.Second, "all shards are synced", cs.allSynced)
	})
}

// TestExpiredEntryArrivesExpired checks that an expired entry is still expired
// after a round trip through the wire form, however coarse the clock is.
func TestExpiredEntryArrivesExpired(t *testing.T) {
	c := &entry{expires: time.Second}
	require.True(t, fromWire(c.toWire(time.Minute), time.Hour).expired(time.Hour))
	require.False(t, fromWire(c.toWire(time.Millisecond), time.Hour).expired(time.Hour))
}
