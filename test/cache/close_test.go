package cache

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestCacheCanBeRecreatedUnderLoad repeatedly closes a cache and recreates it
// under the same name while callers on three nodes keep reading. A cache's
// loader must not be called after Close returns, a second cache must keep its
// data, and no goroutines or memory may leak.
func TestCacheCanBeRecreatedUnderLoad(t *testing.T) {
	long.Test(t)
	const rounds, keys, callers = 1000, 20, 4
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		var other [3]*peercache.Cache[string]
		for i, n := range c.Nodes {
			var err error
			other[i], err = peercache.New(n, "other", peercache.Options[string]{})
			require.NoError(t, err)
		}
		for k := range keys {
			require.NoError(t, other[0].Set(ctx, fmt.Sprint(k), "kept"))
		}

		var current [3]atomic.Pointer[peercache.Cache[string]]
		var late atomic.Int64
		recreate := func(node, round int) *atomic.Bool {
			closed := new(atomic.Bool)
			things, err := peercache.New(c.Nodes[node], "things", peercache.Options[string]{
				TTL: 30 * time.Millisecond, // A short TTL keeps the loader busy.
				Load: func(ctx context.Context, key string) (string, error) {
					if closed.Load() {
						late.Add(1)
					}
					select {
					case <-time.After(5 * time.Millisecond):
						return "value of " + key, nil
					case <-ctx.Done():
						return "", ctx.Err()
					}
				},
			})
			require.NoError(t, err, "round %d", round)
			current[node].Store(things)
			return closed
		}
		var closed [3]*atomic.Bool
		for i := range c.Nodes {
			closed[i] = recreate(i, 0)
		}

		stop := make(chan struct{})
		var load sync.WaitGroup
		var got, refused atomic.Int64
		for i := range c.Nodes {
			for k := range callers {
				load.Go(func() {
					for n := k; ; n++ {
						select {
						case <-stop:
							return
						case <-time.After(time.Millisecond):
						}
						key := fmt.Sprint(n % keys)
						v, err := current[i].Load().Get(ctx, key)
						if err == nil {
							got.Add(1)
							if v != "value of "+key {
								t.Errorf("%q is the value of %q", v, key)
							}
						} else {
							refused.Add(1)
							if err != peercache.ErrClosed {
								t.Errorf("Get: %v", err)
							}
						}
						if v, ok, err := other[i].Lookup(ctx, key); err != nil || !ok || v != "kept" {
							t.Errorf("another cache: %q, %v, %v", v, ok, err)
						}
					}
				})
			}
		}
		var goroutines int
		var heap uint64
		var held int64
		for round := range rounds {
			node := round % len(c.Nodes)
			things := current[node].Load()
			require.NoError(t, things.Close())
			closed[node].Store(true)
			_, err := things.Get(ctx, "0")
			require.ErrorIs(t, err, peercache.ErrClosed)
			closed[node] = recreate(node, round+1)
			time.Sleep(10 * time.Millisecond)
			if round == rounds/10 {
				goroutines = runtime.NumGoroutine()
				heap = liveHeap()
				held = c.Nodes[0].Stats().Bytes
			}
		}
		require.Less(t, runtime.NumGoroutine(), goroutines+50)
		require.Less(t, liveHeap(), heap+4<<20)
		require.Less(t, c.Nodes[0].Stats().Bytes, held+64<<10)
		close(stop)
		load.Wait()
		require.Zero(t, late.Load(), "a closed cache's loader was called")
		require.Greater(t, got.Load(), 10*refused.Load())
	})
}

// liveHeap runs the garbage collector once and returns the size of the heap in
// bytes.
func liveHeap() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// TestCacheCloseCancelsLoads closes a cache while its loader is running. Local
// callers get ErrClosed, and callers on other members get the value from
// another member's loader. A loader that ignores its context does not block
// Close indefinitely and does not affect a new cache with the same name.
func TestCacheCloseCancelsLoads(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2)
		slow := &clustertest.Source{Delay: time.Minute}
		quick := &clustertest.Source{Delay: time.Millisecond}
		first, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{Load: slow.Load})
		require.NoError(t, err)
		second, err := peercache.New(c.Nodes[1], "things", peercache.Options[string]{Load: quick.Load})
		require.NoError(t, err)
		require.Equal(t, "things", first.Name())
		key := clustertest.KeyOf(c, 0)
		var wg sync.WaitGroup
		wg.Go(func() {
			_, err := first.Get(ctx, key)
			require.Equal(t, peercache.ErrClosed, err)
		})
		wg.Go(func() {
			time.Sleep(time.Millisecond)
			v, err := second.Get(ctx, key)
			require.NoError(t, err)
			require.Equal(t, "value of "+key, v)
		})
		time.Sleep(time.Second)
		require.EqualValues(t, 1, slow.Running.Load())
		start := time.Now()
		require.NoError(t, first.Close())
		wg.Wait()
		require.Less(t, time.Since(start), 100*time.Millisecond)
		require.EqualValues(t, 1, quick.Calls.Load())

		stuck := make(chan struct{})
		stubborn, err := peercache.New(
			c.Nodes[0],
			"things",
			peercache.Options[int]{Load: func(context.Context, string) (int, error) {
				<-stuck
				return 1, nil
			}},
		)
		require.NoError(t, err)
		key = clustertest.KeysOf(c, 2, 0)[1]
		wg.Go(func() {
			_, err := stubborn.Get(ctx, key)
			require.Equal(t, peercache.ErrClosed, err)
		})
		time.Sleep(time.Second)
		start = time.Now()
		require.NoError(t, stubborn.Close())
		require.Equal(t, time.Second, time.Since(start))
		wg.Wait()
		last, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{Load: quick.Load})
		require.NoError(t, err)
		v, err := last.Get(ctx, key)
		require.NoError(t, err)
		require.Equal(t, "value of "+key, v)
		close(stuck)
		synctest.Wait()
		v, _, err = last.Lookup(ctx, key)
		require.NoError(t, err)
		require.Equal(t, "value of "+key, v)
	})
}

// TestClosedCacheRejectsAllCalls checks that every method of a closed cache
// returns ErrClosed, and that a new cache with the same name still sees the old
// cache's entries.
func TestClosedCacheRejectsAllCalls(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1)
		things, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, things.Set(ctx, "a", "1"))
		for range 100 { // Read the key often enough to put it in the near cache.
			_, err := things.Get(ctx, "a")
			require.NoError(t, err)
		}
		_, err = peercache.New(c.Nodes[0], "things", peercache.Options[string]{})
		require.ErrorIs(t, err, peercache.ErrExists)
		require.NoError(t, things.Close())
		require.NoError(t, things.Close())
		var failed []error
		record := func(err error) { failed = append(failed, err) }
		_, err = things.Get(ctx, "a")
		record(err)
		_, _, err = things.Lookup(ctx, "a")
		record(err)
		_, err = things.GetMany(ctx, []string{"a"})
		record(err)
		_, _, err = things.LookupEntry(ctx, "a")
		record(err)
		_, err = things.LookupEntries(ctx, []string{"a"})
		record(err)
		record(things.Set(ctx, "a", "2"))
		record(things.SetMany(ctx, map[string]string{"a": "2"}))
		record(clustertest.Err(things.Update(ctx, "a", func(string, bool) (string, error) { return "2", nil })))
		record(things.Touch(ctx, "a", time.Second))
		record(things.Delete(ctx, "a"))
		record(things.DeleteVersion(ctx, "a", peercache.Version{}))
		record(things.Clear(ctx))
		_, err = things.Len(ctx)
		record(err)
		_, _, err = things.Scan(ctx, 0, 1)
		record(err)
		for i, err := range failed {
			require.ErrorIs(t, err, peercache.ErrClosed, "call %d", i)
		}
		require.Zero(t, things.Stats().NearEntries)

		again, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{})
		require.NoError(t, err)
		v, err := again.Get(ctx, "a")
		require.NoError(t, err)
		require.Equal(t, "1", v)
	})
}

// TestClosedCachesReleaseTheirNamespaces checks that a program can create and
// close any number of differently named caches without reaching the node's
// limit on caches.
func TestClosedCachesReleaseTheirNamespaces(t *testing.T) {
	long.Scale(t)
	// The size of the latency histograms depends on the latencies, so the test needs virtual time.
	clustertest.Bubble(t, func(t *testing.T) {
		n, err := peercache.Start(t.Context(), peercache.Config{MaxBytes: 4 << 20})
		require.NoError(t, err)
		defer n.Close()
		before := n.Stats().Bytes
		for i := range 20_000 {
			c, err := peercache.New(n, fmt.Sprint("cache-", i), peercache.Options[int]{})
			require.NoError(t, err)
			if i%100 == 0 {
				for range 600 { // Use the cache enough that it allocates its counters.
					require.NoError(t, c.Set(t.Context(), "a", i))
					_, err := c.Get(t.Context(), "a")
					require.NoError(t, err)
				}
				require.NoError(t, c.Delete(t.Context(), "a"))
			}
			require.NoError(t, c.Close())
		}
		// 200 of the closed caches still hold a tombstone.
		require.Less(t, n.Stats().Bytes, before+1<<20)
	})
}
