package repair

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// Six full members shrink to two over fast links, while the goroutines of the survivors wait
// for a processor. Neither pacing nor restarted syncs may keep the other members from leaving.
func TestScaleDownToLaggingMembers(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const members, survivors, maxBytes, rowBytes = 6, 2, 16 << 20, 4 << 10
		var scheduler clustertest.LateScheduler
		c := peercachetest.NewCluster(t, members, func(i int, cfg *peercache.Config) {
			cfg.MaxBytes = maxBytes
			if i < survivors {
				scheduler.Attach(cfg)
			}
		})
		row := clustertest.LargeValue(rowBytes, 1)
		rows := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) { return row, nil },
		})
		var sessions []*peercache.Cache[string]
		for _, n := range c.Nodes {
			cache, err := peercache.New(n, "sessions", peercache.Options[string]{MinBytes: 2 << 20})
			require.NoError(t, err)
			sessions = append(sessions, cache)
		}
		written := clustertest.PrefixedValues("session", 2000)
		require.NoError(t, sessions[0].SetMany(t.Context(), written))
		for i := range members * maxBytes / rowBytes {
			require.NoError(t, clustertest.Err(rows[i%members].Get(t.Context(), fmt.Sprint(i))))
		}
		time.Sleep(10 * time.Second) // The loaded values are replicated in the background.
		c.Network.DelayAll(200 * time.Microsecond)
		scheduler.SetLimit(300 * time.Millisecond)

		ctx, cancel := context.WithTimeout(t.Context(), 120*time.Second)
		defer cancel()
		start := time.Now()
		var leaving sync.WaitGroup
		for _, n := range c.Nodes[survivors:] {
			leaving.Go(func() { assert.NoError(t, n.Shutdown(ctx)) })
		}
		leaving.Wait()
		t.Logf("Shutdown took %v", time.Since(start))
		assert.Less(t, time.Since(start), 35*time.Second)

		scheduler.SetLimit(0)
		c.WaitAgreeAmong(c.Nodes[:survivors]...)
		time.Sleep(5 * time.Second) // The timers of memberlist's indirect pings outlive Close.
		for key, want := range written {
			clustertest.RequireAll(t, key, want, sessions[:survivors]...)
		}
	})
}

// Members leave once the survivors have their data, even if the survivors still wait for each
// other. No shard counts as lost then.
func TestLeavingMemberWaitsForNoOtherSource(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		written := clustertest.PrefixedValues("session", 500)
		require.NoError(t, caches[0].SetMany(t.Context(), written))
		clustertest.WaitGracePeriod(c)
		clustertest.RefuseRequests(c.Nodes[0], protocol.OpCompare, c.Nodes[1])
		clustertest.RefuseRequests(c.Nodes[1], protocol.OpCompare, c.Nodes[0])

		var leaving sync.WaitGroup
		for _, n := range c.Nodes[2:] {
			leaving.Go(func() { assert.NoError(t, n.Shutdown(t.Context())) })
		}
		leaving.Wait()
		time.Sleep(clustertest.LeaveDetectionTime)
		require.Positive(t, c.Nodes[0].Stats().ShardsSyncing)
		for _, p := range c.Nodes[0].Report(t.Context(), report.Options{}).Problems {
			require.NotContains(t, p.What, "lost")
		}
		for key, want := range written {
			clustertest.RequireAll(t, key, want, caches[:2]...)
		}
	})
}

// The watermarks of a source take effect only at the end of a sync. A leaving source must therefore
// stay until then, in case another source crashes and the sync starts again.
func TestLeavingMemberWithWatermarksWaits(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const behind, leaving, crashing = 0, 1, 2
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, leaving, behind)
		require.NoError(t, caches[leaving].Set(t.Context(), key, "deleted"))
		c.Pause(behind)
		c.WaitAgreeAmong(c.Nodes[leaving], c.Nodes[crashing])
		require.NoError(t, caches[leaving].Delete(t.Context(), key))
		for _, i := range []int{leaving, crashing} {
			clustertest.InternalsOf(c.Nodes[i]).Evict("things", key)
		}
		clustertest.RefuseRequests(c.Nodes[crashing], protocol.OpCompare, c.Nodes[behind])
		c.Resume(behind)
		time.Sleep(clustertest.RejoinDetectionTime)
		require.Positive(t, c.Nodes[behind].Stats().ShardsSyncing)

		var shutdown sync.WaitGroup
		shutdown.Go(func() { assert.NoError(t, c.Nodes[leaving].Shutdown(t.Context())) })
		time.Sleep(10 * time.Second)
		c.Kill(crashing)
		shutdown.Wait()
		c.WaitAgreeAmong(c.Nodes[behind])
		value, found, err := caches[behind].Lookup(t.Context(), key)
		require.NoError(t, err)
		require.False(t, found, value)
	})
}
