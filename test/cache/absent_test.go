package cache

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestMissesAreFastWhileOwnerIsPaused checks that a cache without a loader
// returns ErrNotFound quickly even if the key's primary is paused. There can be
// no load in flight on the primary, so the read has no reason to wait for it.
func TestMissesAreFastWhileOwnerIsPaused(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const count = 150
		c := peercachetest.NewCluster(t, 5)
		c.Network.DelayAll(100 * time.Microsecond)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		// Delete half of the keys. The other half is never written.
		for i := range count / 2 {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), "v"))
			require.NoError(t, all[0].Delete(t.Context(), fmt.Sprint(i)))
		}
		time.Sleep(3 * time.Second)
		c.Pause(2)
		var callers sync.WaitGroup
		for start := time.Now(); time.Since(start) < 1500*time.Millisecond; time.Sleep(10 * time.Millisecond) {
			for i := range count {
				callers.Go(func() {
					start := time.Now()
					if _, err := all[[]int{0, 1, 3, 4}[i%4]].Get(
						t.Context(),
						fmt.Sprint(i),
					); !errors.Is(
						err,
						peercache.ErrNotFound,
					) {
						t.Errorf("key %d: %v", i, err)
					}
					if took := time.Since(start); took > 400*time.Millisecond {
						t.Errorf("key %d took %v", i, took)
					}
				})
			}
		}
		callers.Wait()
		c.Resume(2)
	})
}

// TestReplicaDoesNotNearCacheDeletedValue checks that a replica does not
// near-cache a value that is older than its own tombstone. It covers this race:
//
//  1. A delete reaches the replica before it reaches the primary.
//  2. A Get on the replica reads the old value from the primary.
//  3. The delete reaches the primary. The replica has already applied the
//     delete, so its near cache would never be invalidated.
func TestReplicaDoesNotNearCacheDeletedValue(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeysOf(c, 1, 0, 1)[0]
		require.NoError(t, all[0].Set(t.Context(), key, "old"))
		deleted := protocol.Entry{
			Flags: protocol.FlagTombstone,
			Order: version.OfWrite(clustertest.InternalsOf(c.Nodes[1]).Local.HLC.Next()),
		}
		applyDelete := func(n clustertest.Internals) {
			_, _, err := n.Store.Apply(n.Namespace("things"), key, deleted, store.FromRequest)
			require.NoError(t, err)
		}
		applyDelete(clustertest.InternalsOf(c.Nodes[1]))
		_, _ = all[1].Get(t.Context(), key)
		applyDelete(clustertest.InternalsOf(c.Nodes[0]))
		_, err := all[1].Get(t.Context(), key)
		require.ErrorIs(t, err, peercache.ErrNotFound)
	})
}
