package node

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/ratelimit"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/snapshot"
)

func ticksOf(n *peercache.Node) uint64 { return clustertest.InternalsOf(n).Local.Pauses.Ticks() }

// restFor sleeps for d, and checks that n rests after the first minute. It does not wake n.
func restFor(t *testing.T, n *peercache.Node, d time.Duration) {
	t.Helper()
	time.Sleep(time.Minute)
	ticks := ticksOf(n)
	time.Sleep(d - time.Minute)
	require.Equal(t, ticks, ticksOf(n), "the node did not rest")
	pauses := &clustertest.InternalsOf(n).Local.Pauses
	require.Zero(t, pauses.LagWithin(10*time.Second), "the rest counted as lag")
}

// Each call is the first after a rest, during which the key "old" has expired and the key
// "kept" has not. Both keys were in the near cache.
func TestRestEndsWithEveryCall(t *testing.T) {
	type cache = *peercache.Cache[string]
	ctx := context.Background()
	both := []string{"kept", "old"}
	onlyKept := map[string]string{"kept": "v"}
	reloaded := map[string]string{"kept": "v", "old": "value of old"}
	tests := map[string]struct {
		want any
		call func(t *testing.T, c cache) (any, error)
	}{
		"near hit": {peercache.SourceNear, func(_ *testing.T, c cache) (any, error) {
			_, from, err := c.GetWithSource(ctx, "kept")
			return from, err
		}},
		"Get":        {"value of old", func(_ *testing.T, c cache) (any, error) { return c.Get(ctx, "old") }},
		"Refresh":    {"value of kept", func(_ *testing.T, c cache) (any, error) { return c.Refresh(ctx, "kept") }},
		"GetMany":    {reloaded, func(_ *testing.T, c cache) (any, error) { return c.GetMany(ctx, both) }},
		"LookupMany": {onlyKept, func(_ *testing.T, c cache) (any, error) { return c.LookupMany(ctx, both) }},
		"Keys":       {both[:1], func(t *testing.T, c cache) (any, error) { return clustertest.Keys(t, c), nil }},
		"Len":        {1, func(_ *testing.T, c cache) (any, error) { return c.Len(ctx) }},
		"GetOrLoad": {"new", func(_ *testing.T, c cache) (any, error) {
			return c.GetOrLoad(ctx, "old", func(context.Context) (string, error) { return "new", nil })
		}},
		"Lookup": {false, func(_ *testing.T, c cache) (any, error) {
			_, ok, err := c.Lookup(ctx, "old")
			return ok, err
		}},
		"LookupEntry": {false, func(_ *testing.T, c cache) (any, error) {
			_, ok, err := c.LookupEntry(ctx, "old")
			return ok, err
		}},
		"Update": {"+", func(_ *testing.T, c cache) (any, error) {
			return c.Update(ctx, "old", func(old string, _ bool) (string, error) { return old + "+", nil })
		}},
		"Set": {nil, func(_ *testing.T, c cache) (any, error) {
			return nil, c.Set(ctx, "old", "new", peercache.IfAbsent())
		}},
		"SetMany":   {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.SetMany(ctx, reloaded) }},
		"Touch":     {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.Touch(ctx, "kept", time.Hour) }},
		"Delete":    {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.Delete(ctx, "kept") }},
		"DeleteTag": {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.DeleteTag(ctx, "tag") }},
		"Clear":     {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.Clear(ctx) }},
		"Close":     {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.Close() }},
		"Stats":     {uint64(0), func(_ *testing.T, c cache) (any, error) { return c.Node().Stats().Pauses, nil }},
		"Report": {0.0, func(_ *testing.T, c cache) (any, error) {
			return c.Node().Report(ctx, report.Options{}).Members[0].Node.Clock.LagMs, nil
		}},
		"SetMaxBytes": {nil, func(_ *testing.T, c cache) (any, error) { return nil, c.Node().SetMaxBytes(1 << 20) }},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				n := clustertest.StartNode(t, peercache.Config{})
				c := clustertest.NewCache(t, n, peercache.Options[string]{
					Load:    clustertest.EchoKey,
					TagsFor: func(string, string) []string { return []string{"tag"} },
				})
				require.NoError(t, c.Set(ctx, "kept", "v"))
				require.NoError(t, c.Set(ctx, "old", "v", peercache.WithTTL(time.Hour)))
				for _, key := range both {
					require.NoError(t, clustertest.Err(c.Get(ctx, key)))
				}
				require.EqualValues(t, 2, c.Stats().NearEntries)
				restFor(t, n, time.Hour)

				ticks := ticksOf(n)
				got, err := test.call(t, c)
				require.NoError(t, err)
				require.Equal(t, test.want, got)
				restFor(t, n, time.Hour)
				require.Greater(t, ticksOf(n), ticks, "the call did not wake the node")
				require.Zero(t, n.Stats().Pauses)
			})
		})
	}
}

// A snapshot changes nothing, so only the restoring node has to wake.
func TestRestKeepsSnapshots(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		from := clustertest.StartNode(t, peercache.Config{})
		saved := clustertest.NewCache(t, from, peercache.Options[string]{})
		to := clustertest.StartNode(t, peercache.Config{})
		restored := clustertest.NewCache(t, to, peercache.Options[string]{})
		require.NoError(t, saved.Set(t.Context(), "kept", "v"))
		require.NoError(t, saved.Set(t.Context(), "old", "v", peercache.WithTTL(time.Hour)))
		restFor(t, from, 2*time.Hour)

		ticks := ticksOf(to)
		file, _ := clustertest.Snapshot(t, from, snapshot.Options{})
		clustertest.Restore(t, to, file, snapshot.RestoreOptions{})
		restFor(t, to, time.Hour)
		require.Greater(t, ticksOf(to), ticks)
		require.Equal(t, []string{"kept"}, clustertest.Keys(t, restored))
	})
}

func TestRestStopsFrequentTimers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{SnapshotDir: t.TempDir()})
		c := clustertest.NewCache(t, n, peercache.Options[string]{Load: clustertest.EchoKey})
		clustertest.RequireAll(t, "k", "value of k", c)
		time.Sleep(time.Minute)
		// Each sleep allocates a timer.
		allocs := testing.AllocsPerRun(1, func() { time.Sleep(time.Hour) })
		require.Less(t, allocs, 500.0)
		require.NoError(t, n.Shutdown(t.Context()))
	})
}

func TestRestKeepsIdleTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		c := clustertest.NewCache(t, n, peercache.Options[string]{IdleTTL: time.Hour})
		require.NoError(t, c.Set(t.Context(), "k", "v"))
		for range 5 {
			restFor(t, n, 50*time.Minute)
			clustertest.RequireAll(t, "k", "v", c)
		}
		restFor(t, n, 2*time.Hour)
		require.ErrorIs(t, clustertest.Err(c.Get(t.Context(), "k")), peercache.ErrNotFound)
	})
}

func TestRestKeepsRefreshAfter(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		var loads atomic.Int64
		c := clustertest.NewCache(t, n, peercache.Options[int64]{
			TTL:          24 * time.Hour,
			RefreshAfter: time.Hour,
			Load:         func(context.Context, string) (int64, error) { return loads.Add(1), nil },
		})
		for _, want := range []int64{1, 1, 2, 3} {
			got, err := c.Get(t.Context(), "k")
			require.NoError(t, err)
			require.Equal(t, want, got)
			restFor(t, n, 2*time.Hour)
		}
	})
}

func TestRestKeepsLocksAndRateLimits(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var cfg peercache.Config
		clustertest.WithConsensus(0, &cfg)
		n := clustertest.StartNode(t, cfg)
		limiter, err := ratelimit.New(n, "limits", 1, time.Minute)
		require.NoError(t, err)
		defer limiter.Close()
		for range 2 {
			restFor(t, n, time.Hour)
			for _, want := range []bool{true, false} {
				result, err := limiter.Allow(t.Context(), "k")
				require.NoError(t, err)
				require.Equal(t, want, result.Allowed)
			}
		}

		locker, err := lock.New(n, "locks", time.Minute)
		require.NoError(t, err)
		defer locker.Close()
		restFor(t, n, 2*time.Minute)
		lease, err := locker.Lock(t.Context(), "k")
		require.NoError(t, err)
		time.Sleep(2 * time.Minute)
		require.NoError(t, lease.Context().Err())
		require.NoError(t, lease.Unlock(t.Context()))
	})
}

// Expired events arrive without a call, even for a value whose load outlasts its caller.
func TestRestReportsExpiry(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		expired := make(chan string, 3)
		onExpired := func(e peercache.KeyEvent) { expired <- e.Key }
		events := &peercache.Events{Key: peercache.KeyEvents{Expired: onExpired}}
		n := clustertest.StartNode(t, peercache.Config{Events: events})
		const loadTime = 8 * time.Second
		c := clustertest.NewCache(t, n, peercache.Options[string]{
			TTL: time.Hour,
			Load: func(context.Context, string) (string, error) {
				time.Sleep(loadTime)
				return "v", nil
			},
		})
		requireExpiry := func(key string, after time.Duration) {
			t.Helper()
			restFor(t, n, after-time.Second)
			require.Empty(t, expired)
			time.Sleep(3 * time.Second)
			require.Len(t, expired, 1)
			require.Equal(t, key, <-expired)
		}
		require.NoError(t, c.Set(t.Context(), "touched", "v", peercache.WithTTL(24*time.Hour)))
		restFor(t, n, time.Hour)
		require.NoError(t, c.Set(t.Context(), "written", "v"))
		requireExpiry("written", time.Hour)
		require.NoError(t, c.Touch(t.Context(), "touched", time.Hour))
		requireExpiry("touched", time.Hour)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Error(t, clustertest.Err(c.Get(ctx, "loaded")))
		requireExpiry("loaded", time.Hour+loadTime-time.Second)
	})
}

// Caches that compete for memory lose their expired entries and tombstones during a rest.
func TestRestFreesMemory(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		c := clustertest.NewCache(t, n, peercache.Options[string]{
			TagsFor: func(key, _ string) []string { return []string{key} },
		})
		filler, err := peercache.New(n, "filler", peercache.Options[string]{})
		require.NoError(t, err)
		restFor(t, n, time.Hour)
		require.NoError(t, n.SetMaxBytes(1<<20))
		for i := range 1000 {
			require.NoError(t, filler.Set(t.Context(), strconv.Itoa(i), strings.Repeat("x", 1000)))
		}
		require.NoError(t, c.Set(t.Context(), "tagged", "v"))
		require.NoError(t, c.Set(t.Context(), "expiring", "v", peercache.WithTTL(time.Hour)))
		require.NoError(t, c.Delete(t.Context(), "deleted"))
		require.EqualValues(t, 3, c.Stats().Entries)
		restFor(t, n, 2*time.Hour)
		require.EqualValues(t, 1, c.Stats().Entries)

		require.NoError(t, c.DeleteTag(t.Context(), "tagged"))
		restFor(t, n, time.Hour)
		require.Zero(t, c.Stats().Entries)
	})
}

func TestRestIsOnlyForNodesWithoutNetwork(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		for name, cfg := range map[string]peercache.Config{
			"listening": clustertest.ListenAt(t, nw, "10.0.0.1:80", peercache.Config{}),
			"mounted":   clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{}),
			"client":    {Client: true, Join: []string{"10.0.0.9:80"}, DialContext: nw.Host("10.0.0.3").DialContext},
		} {
			n := clustertest.StartNode(t, cfg)
			time.Sleep(5 * time.Second)
			ticks := ticksOf(n)
			time.Sleep(time.Second)
			require.InDelta(t, time.Second/clock.PauseInterval, ticksOf(n)-ticks, 1, name)
		}
	})
}
