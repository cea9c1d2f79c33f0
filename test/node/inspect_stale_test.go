package node

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

func TestReportDuringSourceOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		var down atomic.Bool
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{
			TTL: 10 * time.Second, RefreshAfter: 5 * time.Second, StaleIfError: time.Hour,
			Load: func(_ context.Context, key string) (string, error) {
				if down.Load() {
					return "", fmt.Errorf("query %s: connection refused", key)
				}
				return "v", nil
			},
		})
		key := clustertest.KeyOf(c, 0, 1)
		get := func() {
			_, err := caches[2].Get(ctx, key)
			require.NoError(t, err)
			time.Sleep(time.Second)
		}
		problem := func(o report.Options) string {
			problems := c.Nodes[1].Report(ctx, o).Problems
			require.Len(t, problems, 1)
			return problems[0].What
		}
		name := c.Nodes[0].Caches()[0]
		get()
		down.Store(true)
		time.Sleep(5 * time.Second)
		get()
		require.Equal(t, "cache "+name+" is failing to refresh values", problem(report.Options{}))

		time.Sleep(5 * time.Second)
		get()
		get()
		require.Equal(t, "cache "+name+" is serving stale values", problem(report.Options{}))
		require.Contains(t, problem(report.Options{Keys: true}), "query "+key)
		total := c.Nodes[1].Report(ctx, report.Options{}).Caches[0]
		require.EqualValues(t, 2, total.Reads.Stale)
		require.EqualValues(t, 4, total.Reads.All)
		require.Positive(t, total.Loads.RefreshErrors)
		require.Equal(t, total.Loads.Refreshes, total.Loads.RefreshErrors)
		require.Equal(t, 0.25, caches[2].Stats().HitRatio(), "stale values are misses")
		for _, h := range c.Nodes[2].InspectKey(ctx, name, key) {
			require.Equal(t, report.Stale, h.State)
			require.InDelta(t, (time.Hour - 4*time.Second).Milliseconds(), h.TTLMs, 500)
		}

		down.Store(false)
		for range 35 {
			get()
		}
		require.Empty(t, c.Nodes[1].Report(ctx, report.Options{}).Problems)
		require.Equal(t, report.Value, c.Nodes[2].InspectKey(ctx, name, key)[0].State)
	})
}

func TestInspectExpiredNegativeEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1)
		cache, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{
			TTL: time.Hour, NegativeTTL: time.Second,
			Load: func(context.Context, string) (string, error) { return "", peercache.ErrNotFound },
		})
		require.NoError(t, err)
		require.NoError(t, cache.Set(ctx, "k", "v"))
		_, err = cache.Refresh(ctx, "k")
		require.ErrorIs(t, err, peercache.ErrNotFound)
		require.Equal(t, report.Negative, c.Nodes[0].InspectKey(ctx, "users", "k")[0].State)
		time.Sleep(2 * time.Second)
		require.Equal(t, report.Nothing, c.Nodes[0].InspectKey(ctx, "users", "k")[0].State)
	})
}
