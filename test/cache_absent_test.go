package test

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

// Without a loader a key that is not there is soon known not to be there, though its first owner is
// stopped: nothing is loaded that would have to be waited for.
func TestAbsentKeysWhileAnOwnerIsStopped(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const count = 150
		c := peercachetest.NewCluster(t, 5)
		c.Network.DelayAll(100 * time.Microsecond)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range count / 2 { // the others were never there
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), "v"))
			require.NoError(t, all[0].Delete(t.Context(), fmt.Sprint(i)))
		}
		time.Sleep(3 * time.Second)
		c.Pause(2)
		var callers sync.WaitGroup
		for began := time.Now(); time.Since(began) < 1500*time.Millisecond; time.Sleep(10 * time.Millisecond) {
			for i := range count {
				callers.Go(func() {
					began := time.Now()
					if _, err := all[[]int{0, 1, 3, 4}[i%4]].Get(t.Context(), fmt.Sprint(i)); !errors.Is(err, peercache.ErrNotFound) {
						t.Errorf("key %d: %v", i, err)
					}
					if took := time.Since(began); took > 400*time.Millisecond {
						t.Errorf("key %d took %v", i, took)
					}
				})
			}
		}
		callers.Wait()
		c.Resume(2)
	})
}

// 1. A delete comes to a replica before the primary. 2. A caller there asks the primary, and gets the old value.
// 3. The delete comes to the primary. Nothing tells the replica any more that what it got is old.
func TestReplicaKeepsNothingNearThatItKnowsIsDeleted(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all, key := clustertest.NewCaches(t, c, peercache.Options[string]{}), clustertest.KeysOf(c, 1, 0, 1)[0]
		require.NoError(t, all[0].Set(t.Context(), key, "old"))
		deleted := protocol.Entry{Flags: protocol.FlagTombstone, Order: version.OfWrite(clustertest.InternalsOf(c.Nodes[1]).Local.HLC.Next())}
		comes := func(n clustertest.Internals) {
			_, _, err := n.Store.Apply(n.Namespace("things"), key, deleted, store.FromRequest)
			require.NoError(t, err)
		}
		comes(clustertest.InternalsOf(c.Nodes[1]))
		_, _ = all[1].Get(t.Context(), key)
		comes(clustertest.InternalsOf(c.Nodes[0]))
		_, err := all[1].Get(t.Context(), key)
		require.ErrorIs(t, err, peercache.ErrNotFound)
	})
}
