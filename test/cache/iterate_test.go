package cache

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestAllDuringWritesAndJoin checks that All yields every key that exists for
// the whole iteration, despite concurrent writes and a joining member, and that
// it keeps only one page of keys in memory.
func TestAllDuringWritesAndJoin(t *testing.T) {
	long.Test(t)
	keys := 1_000_000
	if !long.FullScale() {
		keys = 20_000
	}
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[int]{})
		values := make(map[string]int)
		for i := range keys {
			values[fmt.Sprint("stays-", i)] = i
			if len(values) == 10_000 || i == keys-1 {
				require.NoError(t, all[i%3].SetMany(ctx, values))
				clear(values)
			}
		}
		stop := make(chan struct{})
		var writers sync.WaitGroup
		for w, cache := range all {
			writers.Go(func() {
				for i := w; ; i += 3 {
					select {
					case <-stop:
						return
					case <-time.After(10 * time.Millisecond):
					}
					stable := i * 7919 % keys
					transient := fmt.Sprint("comes-", i)
					if err := cache.SetMany(
						ctx,
						map[string]int{fmt.Sprint("stays-", stable): stable, transient: -1},
					); err != nil {
						t.Errorf("SetMany: %v", err)
					}
					if err := cache.Delete(ctx, fmt.Sprint("comes-", i/2)); err != nil {
						t.Errorf("Delete: %v", err)
					}
				}
			})
		}

		seen := make([]bool, keys)
		count := 0
		yielded := 0
		peakHeap := uint64(0)
		before := liveHeap()
		joined := make(chan struct{})
		for key, e := range clustertest.Entries(t, all[1]) {
			number, stable := strings.CutPrefix(key, "stays-")
			if !stable {
				continue
			}
			i, err := strconv.Atoi(number)
			require.NoError(t, err)
			require.Equal(t, i, e.Value)
			yielded++
			if !seen[i] {
				seen[i] = true
				count++
			}
			if yielded%1000 == 0 {
				// Slow the iteration down so that it overlaps the writes and the
				// join.
				time.Sleep(10 * time.Second / time.Duration(keys/1000))
			}
			switch {
			case yielded == keys/4:
				go func() {
					c.Start(3)
					close(joined)
				}()
			case yielded%(keys/8) == 0:
				peakHeap = max(peakHeap, liveHeap())
			}
		}
		require.Equal(t, keys, count)
		select {
		case <-joined:
			require.Equal(t, peercache.MemberActive, c.Nodes[3].Self().State)
		default:
			require.Fail(t, "the fourth member did not join during the iteration")
		}
		close(stop)
		writers.Wait()
		t.Logf(
			"%d keys, %d duplicates; peak heap growth was %d MiB, including the fourth member's data",
			count,
			yielded-count,
			int64(peakHeap-before)>>20,
		)
		require.Less(t, peakHeap, before+80<<20)

	})
}

// TestAllStopsOnContextCancel checks that iteration stops as soon as the
// context is canceled, even if more keys have already been fetched.
func TestAllStopsOnContextCancel(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[int]{})
		for i := range 500 {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), i))
		}
		for _, values := range []bool{false, true} {
			ctx, cancel := context.WithCancel(t.Context())
			count := 0
			next := func() {
				count++
				if count == 10 {
					cancel()
				}
			}
			var err error
			if values {
				for _, err = range all[0].All(ctx, "") {
					if err == nil {
						next()
					}
				}
			} else {
				for _, err = range all[0].Keys(ctx, "") {
					if err == nil {
						next()
					}
				}
			}
			require.ErrorIs(t, err, context.Canceled)
			require.Equal(t, 10, count)
		}
	})
}

// TestAllUsesBoundedMemory checks that All keeps only a few large values in
// memory at a time.
func TestAllUsesBoundedMemory(t *testing.T) {
	long.Test(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 256 << 20 })
		all := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
		const keys, size = 100, 1 << 20
		for i := range keys {
			require.NoError(t, all[i%3].Set(t.Context(), fmt.Sprint(i), make([]byte, size)))
		}
		before := liveHeap()
		peakHeap := uint64(0)
		count := 0
		for _, e := range clustertest.Entries(t, all[0]) {
			require.Len(t, e.Value, size)
			count++
			if count%10 == 1 {
				peakHeap = max(peakHeap, liveHeap())
			}
		}
		require.Equal(t, keys, count)
		require.Less(t, peakHeap, before+20*size)
	})
}

// TestAllDoesNotCountAsAccess checks that iterating over a cache does not
// change the hit ratio or renew IdleTTL. It also checks that Len counts values
// that have only just been loaded.
func TestAllDoesNotCountAsAccess(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{
				IdleTTL: time.Minute,
				Load:    func(_ context.Context, key string) (string, error) { return key, nil },
			},
		)
		const keys = 300
		for i := range keys {
			_, err := all[i%3].Get(ctx, fmt.Sprint(i))
			require.NoError(t, err)
			if i%100 == 0 {
				for _, cache := range all {
					count, err := cache.Len(ctx)
					require.NoError(t, err)
					require.Equal(t, i+1, count)
				}
			}
		}
		ratio := all[0].Stats().HitRatio()
		for range 5 {
			time.Sleep(10 * time.Second)
			count := 0
			for key, e := range clustertest.Entries(t, all[0]) {
				require.Equal(t, key, e.Value)
				count++
			}
			require.Equal(t, keys, count)
		}
		require.Equal(t, ratio, all[0].Stats().HitRatio())
		time.Sleep(11 * time.Second)
		count, err := all[0].Len(ctx)
		require.NoError(t, err)
		require.Zero(t, count)
	})
}
