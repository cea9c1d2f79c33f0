package main

import (
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/ulule/limiter/v3"
	"github.com/ulule/limiter/v3/drivers/store/memory"
	"github.com/ulule/limiter/v3/drivers/store/tests"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestMain(m *testing.M) {
	if slices.Contains(os.Args, "-http") { // The demonstration has started this process.
		main()
		return
	}
	m.Run()
}

func TestKillAndRollingRestart(t *testing.T) {
	long.Test(t)
	require.NoError(t, runDemo(t.Context()))
}

// TestLimitStore runs the limiter's own tests on a primary, a replica and a third member.
func TestLimitStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, node := range peercachetest.NewCluster(t, 3).Nodes {
			cache, err := peercache.New(node, "limits", peercache.Options[int64]{})
			require.NoError(t, err)
			require.NoError(t, cache.Clear(t.Context()))
			tests.TestStoreSequentialAccess(t, limitStore{cache})
			tests.TestStoreConcurrentAccess(t, limitStore{cache})
			count, err := cache.Get(t.Context(), "foo")
			require.NoError(t, err)
			require.EqualValues(t, 500*500, count)
		}
	})
}

// TestLimitDuringFailover cuts off the primary of a counter without closing its connections.
func TestLimitDuringFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		primary := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
			return n.Owners("limits", "ada")[0].Name == n.Self().Name
		})
		counters, err := peercache.New(c.Nodes[(primary+1)%3], "limits", peercache.Options[int64]{})
		require.NoError(t, err)
		local := memory.NewStoreWithOptions(limiter.StoreOptions{}) // starts no goroutine
		s := &shop{
			limiter:  limiter.New(limitStore{counters}, limiter.Rate{Limit: ordersPerHour, Period: time.Hour}),
			fallback: limiter.New(local, limiter.Rate{Limit: outageOrders, Period: time.Hour}),
		}
		order := func() limiter.Context {
			start := time.Now()
			limit, err := s.countOrder(t.Context(), "ada")
			require.NoError(t, err)
			require.LessOrEqual(t, time.Since(start), limitTimeout)
			return limit
		}
		require.EqualValues(t, ordersPerHour-1, order().Remaining)
		c.Vanish(primary)
		for range outageOrders {
			require.False(t, order().Reached)
		}
		require.True(t, order().Reached)
		time.Sleep(3 * time.Second)
		require.EqualValues(t, ordersPerHour-2, order().Remaining)
	})
}
