package load

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

func TestReplacedValueStaysGoneAfterEviction(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 20 })
		var source clustertest.Source
		all := clustertest.NewCaches(t, c, stringOptions{Load: source.Load, RefreshAfter: 10 * time.Second})
		source.Set("old")
		keys := keysWithPrefix("k", 40)
		_, err := all[0].GetMany(t.Context(), keys)
		require.NoError(t, err)
		time.Sleep(time.Second)
		before, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Scope: snapshot.Cluster})

		c.Pause(2)
		time.Sleep(11 * time.Second)
		source.Set("new")
		for _, key := range keys[:20] {
			_, err = all[0].Refresh(t.Context(), key)
			require.NoError(t, err)
		}
		_, err = all[0].GetMany(t.Context(), keys[20:]) // starts background refreshes
		require.NoError(t, err)
		time.Sleep(time.Second)
		for _, key := range keys {
			clustertest.InternalsOf(c.Nodes[0]).Evict("things", key)
			clustertest.InternalsOf(c.Nodes[1]).Evict("things", key)
		}
		c.Resume(2)
		c.WaitAgree()
		clustertest.Restore(t, c.Nodes[0], before, snapshot.RestoreOptions{})
		for _, key := range keys {
			clustertest.GetAll(t, 1, key, "new", all...)
		}
	})
}

func TestTouchDoesNotUndoRefresh(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		source := &clustertest.Source{Delay: 100 * time.Millisecond}
		all := clustertest.NewCaches(t, peercachetest.NewCluster(t, 3), stringOptions{Load: source.Load})
		require.NoError(t, all[0].Set(t.Context(), "k", "old"))
		var wg sync.WaitGroup
		for i := range 30 {
			if i == 0 || i == 5 { // The two refreshes overlap.
				source.Set(fmt.Sprint(i))
				wg.Go(func() {
					v, err := all[i%3].Refresh(t.Context(), "k")
					assert.NoError(t, err)
					assert.Equal(t, fmt.Sprint(i), v)
				})
			}
			time.Sleep(9 * time.Millisecond)
			if i < 10 || i > 20 {
				require.NoError(t, all[i%3].Touch(t.Context(), "k", time.Hour))
			}
		}
		wg.Wait()
		clustertest.RequireAll(t, "k", "5", all...)
		require.EqualValues(t, 2, source.Calls.Load())
	})
}

func TestModifiedValueKeepsLagLimit(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var down atomic.Bool
		ctx := t.Context()
		cache := clustertest.NewCaches(t, peercachetest.NewCluster(t, 3), stringOptions{
			TTL: time.Minute, StaleIfError: time.Hour, SourceLag: time.Second,
			Load: func(context.Context, string) (string, error) {
				if down.Load() {
					return "", errors.New("down")
				}
				return "old", nil
			},
		})[0]
		keys := []string{"swept", "updated", "touched", "refreshed"}
		require.NoError(t, cache.Set(ctx, "swept", "v", peercache.WithTags("tag")))
		time.Sleep(time.Minute / 2)
		require.NoError(t, cache.Delete(ctx, keys[1:]...))
		require.NoError(t, cache.DeleteTag(ctx, "tag"))
		time.Sleep(200 * time.Millisecond)
		_, err := cache.GetMany(ctx, keys)
		require.NoError(t, err)
		require.NoError(t, clustertest.Err(cache.Update(ctx, "updated", func(v string, _ bool) (string, error) {
			return v + "!", nil
		})))
		require.NoError(t, cache.Touch(ctx, "touched", time.Hour))
		for _, key := range []string{"refreshed", "refreshed", "unchanged", "unchanged"} {
			_, err = cache.Refresh(ctx, key)
			require.NoError(t, err)
		}
		down.Store(true)
		time.Sleep(1500 * time.Millisecond)
		values, _ := cache.GetMany(ctx, append(keys, "unchanged"))
		require.Equal(t, map[string]string{"unchanged": "old"}, values)
	})
}

func TestBackgroundRefreshesAreBounded(t *testing.T) {
	for _, delegated := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 1)
			d := &deployment{loaders: c.Nodes}
			if delegated {
				d.loaders = []*peercache.Node{c.StartClient()}
			}
			source := &clustertest.Source{Delay: time.Second}
			options := func(int) stringOptions { return stringOptions{Load: source.Load, RefreshAfter: time.Minute} }
			a := d.open(t, "a", options)[0]
			b := d.open(t, "b", options)[0]
			keys := keysWithPrefix("k", 300)
			read := func(cache stringCache) {
				_, err := cache.GetMany(t.Context(), keys)
				require.NoError(t, err)
				time.Sleep(100 * time.Millisecond)
			}
			read(a)
			read(b)
			time.Sleep(time.Minute)
			read(a)
			require.EqualValues(t, 48, source.Running.Load())
			read(b)
			require.EqualValues(t, 64, source.Running.Load())

			// A caller does not wait behind the queued refreshes.
			clustertest.InternalsOf(c.Nodes[0]).Evict("b", keys[200])
			ctx, cancel := context.WithTimeout(t.Context(), 3*source.Delay)
			defer cancel()
			start := time.Now()
			_, err := b.Get(ctx, keys[200])
			require.Less(t, time.Since(start), source.Delay*3/2)
			require.NoError(t, err)
			time.Sleep(15 * time.Second)
			require.EqualValues(t, 4*len(keys), source.Calls.Load())
		})
	}
}

func TestFailedRefreshBatchIsSplit(t *testing.T) {
	for _, delegated := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 1)
			n := c.Nodes[0]
			if delegated {
				n = c.StartClient()
			}
			var calls, round atomic.Int64
			keys := keysWithPrefix("k", 20)
			const oneBadKey, outage = 1, 2
			cache := clustertest.NewCache(t, n, stringOptions{
				RefreshAfter: 3 * time.Second,
				LoadMany: inBatches(&calls, func(_ context.Context, key string) (string, error) {
					if round.Load() == outage || (round.Load() == oneBadKey && key == keys[7]) {
						return "", errors.New("query failed")
					}
					return fmt.Sprint(round.Load()), nil
				}),
			})
			// read returns the concatenated values, and then waits until they are due.
			read := func(nextRound int64) string {
				round.Store(nextRound)
				calls.Store(0)
				values, err := cache.GetMany(t.Context(), keys)
				require.NoError(t, err)
				time.Sleep(4 * time.Second)
				return strings.Join(slices.Sorted(maps.Values(values)), "")
			}
			read(0)
			read(oneBadKey)
			require.Equal(t, "0"+strings.Repeat("1", 19), read(outage))
			require.EqualValues(t, 3, calls.Load())
			read(outage)
			require.EqualValues(t, 1, calls.Load())
			read(3)
			require.Equal(t, strings.Repeat("3", 20), read(3))
		})
	}
}

// A load that no caller needs after a write is canceled only if it is slow.
func TestSupersededLoadMayFinish(t *testing.T) {
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		for _, tt := range []struct {
			delay              time.Duration
			maxLoads, canceled int
		}{
			{400 * time.Millisecond, 0, 0}, {2 * time.Second, 0, 1},
			{50 * time.Millisecond, 1, 0}, {400 * time.Millisecond, 1, 1},
		} {
			source := &clustertest.Source{Delay: tt.delay}
			all := d.open(t, fmt.Sprint(tt), func(int) stringOptions {
				return stringOptions{Load: source.Load, MaxLoads: tt.maxLoads}
			})
			source.Set("old")
			time.AfterFunc(10*time.Millisecond, func() {
				source.Set("new")
				assert.NoError(t, all[1].Delete(t.Context(), "k"))
			})
			ctx, cancel := context.WithCancel(t.Context()) // A deadline would add a direct query.
			time.AfterFunc(20*time.Millisecond, cancel)
			require.Error(t, clustertest.Err(all[0].Get(ctx, "k")))
			synctest.Wait() // The cancellation reaches the primary.
			clustertest.GetAll(t, 1, "k", "new", all[0])
			require.EqualValues(t, tt.canceled, source.Canceled.Load())
		}
	})
}
