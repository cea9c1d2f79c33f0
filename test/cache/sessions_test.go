package cache

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// fillWithPages loads 24 MB of pages, and reads each page twice.
func fillWithPages(t *testing.T, c *peercachetest.Cluster) {
	var pages []*peercache.Cache[string]
	for _, n := range c.Nodes {
		cache, err := peercache.New(n, "pages", peercache.Options[string]{
			Load: func(context.Context, string) (string, error) { return clustertest.LargeValue(20_000, 1), nil },
		})
		require.NoError(t, err)
		defer cache.Close()
		pages = append(pages, cache)
	}
	prefix := time.Now().String()
	for i := range 2400 {
		require.NoError(t, clustertest.Err(pages[i%3].Get(t.Context(), fmt.Sprint(prefix, i/2))))
		time.Sleep(time.Millisecond)
	}
}

func newSmallCluster(t *testing.T) *peercachetest.Cluster {
	return peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
		cfg.MaxBytes = 8 << 20
	})
}

func sessionsOf(prefix string, count int) map[string]string {
	sessions := make(map[string]string)
	for i := range count {
		sessions[fmt.Sprint(prefix, i)] = strings.Repeat("s", 1000)
	}
	return sessions
}

func TestSessionsSurviveABusyCache(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct {
		count, expired int
		minBytes       int64
	}{
		"default reserve":        {count: 100},
		"after expired sessions": {count: 100, expired: 3000},
		"MinBytes of a client":   {count: 5000, minBytes: 4 << 20},
		"oversized MinBytes":     {count: 5000, minBytes: math.MaxInt64},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := newSmallCluster(t)
				cache := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{MinBytes: tc.minBytes})
				require.NoError(t, cache.SetMany(ctx, sessionsOf("old", tc.expired), peercache.WithTTL(5*time.Second)))
				fillWithPages(t, c)
				time.Sleep(5 * time.Second)
				require.NoError(t, cache.SetMany(ctx, sessionsOf("new", tc.count), peercache.WithTTL(time.Hour)))
				fillWithPages(t, c)
				require.Equal(t, tc.count, len(clustertest.Keys(t, cache)))
			})
		})
	}
}

func TestMembersAgreeOnEvictedSessions(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newSmallCluster(t)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{TTL: time.Hour})
		sessions := sessionsOf("", 6000)
		require.NoError(t, all[0].SetMany(ctx, sessions))
		require.NoError(t, c.Nodes[1].SetMaxBytes(2<<20))
		renewed := sessionsOf("", 100)
		require.NoError(t, all[0].SetMany(ctx, renewed))
		require.NoError(t, c.Nodes[1].SetMaxBytes(8<<20))
		require.NoError(t, all[0].SetMany(ctx, renewed))
		time.Sleep(time.Second)
		left := clustertest.Keys(t, all[0])
		require.Less(t, len(left), len(sessions))
		require.Subset(t, left, slices.Collect(maps.Keys(renewed)))
		for _, cache := range all {
			got, err := cache.LookupMany(ctx, left)
			require.NoError(t, err)
			require.Equal(t, len(left), len(got))
		}
		require.Positive(t, all[1].Stats().EarlyEvictions)
		require.Contains(t, fmt.Sprint(c.Nodes[0].Report(ctx, report.Options{}).Problems), "early in their TTL")
	})
}

// TestSessionsOfAClientSurviveADeploy checks that a new member learns a reserve without
// hearing from the client that has set it.
func TestSessionsOfAClientSurviveADeploy(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 8 << 20 })
		client := c.StartClient()
		sessions := clustertest.NewCache(t, client, peercache.Options[string]{MinBytes: 4 << 20})
		for i := range 300 {
			require.NoError(t, sessions.Set(t.Context(), fmt.Sprint(i), strings.Repeat("s", 10_000)))
		}
		client.Close()
		c.Shutdown(0)
		c.Start(0)
		c.WaitAgree()
		pages := clustertest.NewStore(t, c.Nodes[0], "pages")
		for i := range 1000 {
			for range 2 {
				require.NoError(t, pages.Set(t.Context(), fmt.Sprint(i), strings.Repeat("p", 20_000)))
			}
		}
		time.Sleep(time.Second)
		require.Len(t, clustertest.Keys(t, clustertest.NewCache(t, c.Nodes[0], sessions.Options())), 300)
	})
}
