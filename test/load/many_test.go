package load

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A batchLoader is a LoadMany implementation that records statistics about its
// calls.
type batchLoader struct {
	duration func(keys []string) time.Duration
	fail     func(keys []string) error // returns the error of a call, or panics

	mu           sync.Mutex
	calls        int
	running      int // number of calls in progress
	peakRunning  int // highest value of running
	largestBatch int // largest number of keys in one call
	count        map[string]int
}

func (m *batchLoader) load(ctx context.Context, keys []string) (map[string]string, error) {
	m.mu.Lock()
	if m.count == nil {
		m.count = make(map[string]int)
	}
	m.calls++
	m.running++
	m.peakRunning = max(m.peakRunning, m.running)
	m.largestBatch = max(m.largestBatch, len(keys))
	for _, key := range keys {
		m.count[key]++
	}
	m.mu.Unlock()
	defer func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.running--
	}()
	if m.duration != nil {
		select {
		case <-time.After(m.duration(keys)):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if m.fail != nil {
		if err := m.fail(keys); err != nil {
			return nil, err
		}
	}
	values := make(map[string]string)
	for _, key := range keys {
		values[key] = "value of " + key
	}
	return values, nil
}

// LoadMany receives at most LoadManyMax keys per call, and each key is loaded
// once, regardless of which node requests it.
func TestLoadManyMax(t *testing.T) {
	long.Medium(t)
	for _, tc := range []struct{ nodes, keys, max, want int }{
		{1, 10_000, 0, 1000}, {1, 999, 0, 999}, {1, 1000, 0, 1000}, {1, 1001, 0, 1000},
		{1, 100, 7, 7}, {1, 20, 1, 1}, {1, 3000, 1 << 30, 3000},
		{3, 9000, 0, 1000}, {3, 300, 7, 7},
	} {
		t.Run(fmt.Sprintf("%d nodes, %d keys, %d at most", tc.nodes, tc.keys, tc.max), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, tc.nodes)
				loads := make([]*batchLoader, tc.nodes)
				var all []*peercache.Cache[string]
				for i, n := range c.Nodes {
					loads[i] = &batchLoader{duration: func([]string) time.Duration { return 10 * time.Millisecond }}
					all = append(
						all,
						clustertest.NewCache(
							t,
							n,
							peercache.Options[string]{LoadMany: loads[i].load, LoadManyMax: tc.max},
						),
					)
				}
				keys := clustertest.NumberedKeys("key-", tc.keys)
				for _, cache := range all {
					got, err := cache.GetMany(t.Context(), keys)
					require.NoError(t, err)
					require.Len(t, got, len(keys))
					require.Equal(t, "value of key-1", got["key-1"])
				}
				count := make(map[string]int)
				for _, m := range loads {
					require.LessOrEqual(t, m.largestBatch, tc.want)
					require.LessOrEqual(t, m.peakRunning, 4, "concurrent calls")
					for key, n := range m.count {
						count[key] += n
					}
				}
				require.Len(t, count, len(keys))
				for key, n := range count {
					require.Equal(t, 1, n, key)
				}
				if tc.nodes == 1 {
					require.Equal(t, tc.want, loads[0].largestBatch)
					require.Equal(t, (tc.keys+tc.want-1)/tc.want, loads[0].calls)
				}
			})
		})
	}
}

// All LoadMany calls for one GetMany share a single LoadTimeout. Slow calls
// must all complete within it, and hanging calls must fail when it expires.
func TestLoadManyCallsShareLoadTimeout(t *testing.T) {
	for _, hangs := range []bool{false, true} {
		t.Run(fmt.Sprint("hang ", hangs), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				m := &batchLoader{duration: func([]string) time.Duration {
					if hangs {
						return time.Hour
					}
					return time.Second
				}}
				c := peercachetest.NewCluster(t, 1)
				cache := clustertest.NewCache(
					t,
					c.Nodes[0],
					peercache.Options[string]{LoadMany: m.load, LoadManyMax: 10, LoadTimeout: 3 * time.Second},
				)
				start := time.Now()
				got, err := cache.GetMany(t.Context(), clustertest.NumberedKeys("key-", 1000))
				require.LessOrEqual(t, time.Since(start), 3*time.Second+50*time.Millisecond)
				if hangs {
					require.Empty(t, got)
					var failed *peercache.KeysError
					require.ErrorAs(t, err, &failed)
					require.Len(t, failed.Errs, 1000)
					for _, err := range failed.Errs {
						require.ErrorIs(t, err, peercache.ErrLoad)
						require.ErrorIs(t, err, context.DeadlineExceeded)
					}
				} else {
					require.NoError(t, err)
					require.Len(t, got, 1000)
				}
				for key, n := range m.count {
					require.LessOrEqual(t, n, 2, "the load and one direct query for %s", key)
				}
			})
		})
	}
}

// A failed LoadMany call affects only its own keys, and a Get waits only for
// the call that loads its key.
func TestLoadManyCallsAreIndependent(t *testing.T) {
	errLoader := errors.New("mine")
	for name, fail := range map[string]func() error{
		"an error": func() error { return errLoader },
		"a panic":  func() error { panic(errLoader) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var slow, bad []string // keys of the second and third calls
				m := &batchLoader{}
				m.duration = func(keys []string) time.Duration {
					m.mu.Lock()
					defer m.mu.Unlock()
					switch m.calls {
					case 2:
						slow = keys
						return 10 * time.Second
					case 3:
						bad = keys
					}
					return time.Second
				}
				m.fail = func(keys []string) error {
					m.mu.Lock()
					defer m.mu.Unlock()
					if len(bad) > 0 && keys[0] == bad[0] {
						return fail()
					}
					return nil
				}
				c := peercachetest.NewCluster(t, 1)
				cache := clustertest.NewCache(
					t,
					c.Nodes[0],
					peercache.Options[string]{LoadMany: m.load, LoadManyMax: 10},
				)
				keys := clustertest.NumberedKeys("key-", 40)
				start := time.Now()
				var one sync.WaitGroup
				one.Go(func() {
					time.Sleep(500 * time.Millisecond)
					for _, key := range keys {
						one.Go(func() {
							_, err := cache.Get(t.Context(), key)
							m.mu.Lock()
							defer m.mu.Unlock()
							switch {
							case slices.Contains(slow, key):
								require.NoError(t, err)
								require.Equal(t, 10*time.Second, time.Since(start).Round(time.Second))
							case slices.Contains(bad, key):
								require.ErrorIs(t, err, peercache.ErrLoad)
							default:
								require.NoError(t, err)
								require.Equal(t, time.Second, time.Since(start).Round(time.Second))
							}
						})
					}
				})
				got, err := cache.GetMany(t.Context(), keys)
				one.Wait()
				require.Len(t, got, 30)
				var failed *peercache.KeysError
				require.ErrorAs(t, err, &failed)
				require.Len(t, failed.Errs, 10)
				for key := range failed.Errs {
					require.Contains(t, bad, key)
				}
			})
		})
	}
}

// No further LoadMany calls start after the caller's context is done.
func TestQueuedLoadManyCallsAreDroppedOnCancel(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		m := &batchLoader{duration: func([]string) time.Duration { return time.Minute }}
		c := peercachetest.NewCluster(t, 1)
		cache := clustertest.NewCache(
			t,
			c.Nodes[0],
			peercache.Options[string]{LoadMany: m.load, LoadManyMax: 10, LoadTimeout: 10 * time.Hour},
		)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := cache.GetMany(ctx, clustertest.NumberedKeys("key-", 1000))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		time.Sleep(time.Hour)
		m.mu.Lock()
		defer m.mu.Unlock()
		require.Equal(t, 4+4, m.calls, "the load and the direct query")
		require.Zero(t, m.running)
	})
}

func TestNegativeLoadManyMax(t *testing.T) {
	_, err := peercache.New(
		clustertest.StartNode(t, peercache.Config{}),
		"things",
		peercache.Options[string]{LoadManyMax: -1},
	)
	require.EqualError(t, err, `peercache: New "things": invalid Options: LoadManyMax: -1 is negative`)
}

func TestLoadMany(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		errLoader := errors.New("mine")
		var calls, keysLoaded atomic.Int64
		var failing atomic.Bool
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Errors: []error{errLoader},
			LoadMany: func(ctx context.Context, keys []string) (map[string]string, error) {
				calls.Add(1)
				keysLoaded.Add(int64(len(keys)))
				time.Sleep(20 * time.Millisecond)
				values := make(map[string]string)
				for _, key := range keys {
					if key[0] != 'x' {
						values[key] = "value of " + key
					}
				}
				if failing.Load() {
					clear(values)
					return values, fmt.Errorf("batch failed: %w", errLoader)
				}
				return values, nil
			},
		})
		var keys []string
		for i := range 100 {
			keys = append(keys, fmt.Sprint("key-", i), fmt.Sprint("x-", i))
		}
		for _, cache := range all {
			got, err := cache.GetMany(ctx, keys)
			require.NoError(t, err)
			require.Len(t, got, 100)
			for key, v := range got {
				require.Equal(t, "value of "+key, v)
			}
			_, err = cache.Get(ctx, "x-1")
			require.ErrorIs(t, err, peercache.ErrNotFound)
		}
		v, err := all[0].Get(ctx, "single")
		require.NoError(t, err)
		require.Equal(t, "value of single", v)
		require.LessOrEqual(t, calls.Load(), int64(3*3+3+1), "one call on each primary")
		require.EqualValues(t, 100+3*100+3+1, keysLoaded.Load())

		failing.Store(true)
		for _, cache := range all {
			got, err := cache.GetMany(ctx, []string{"key-1", "new-1", "new-2"})
			require.ErrorIs(t, err, errLoader)
			var failed *peercache.KeysError
			require.ErrorAs(t, err, &failed)
			require.Len(t, failed.Errs, 2)
			require.Equal(t, map[string]string{"key-1": "value of key-1"}, got)
			require.ErrorIs(t, failed.Errs["new-1"], peercache.ErrLoad)
			_, err = cache.Get(ctx, "new-1")
			require.ErrorIs(t, err, errLoader)
		}
	})
}

// Concurrent GetMany and Get calls for the same keys share loads.
func TestGetManyAndGetShareLoads(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var loads atomic.Int64
		load := func(ctx context.Context, keys []string) (map[string]string, error) {
			time.Sleep(100 * time.Millisecond)
			values := make(map[string]string)
			for _, key := range keys {
				loads.Add(1)
				values[key] = key
			}
			return values, nil
		}
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			LoadMany: load,
			Load: func(ctx context.Context, key string) (string, error) {
				values, _ := load(ctx, []string{key})
				return values[key], nil
			},
		})
		var keys []string
		for i := range 50 {
			keys = append(keys, fmt.Sprint("key-", i))
		}
		var wg sync.WaitGroup
		for range 5 {
			for _, cache := range all {
				wg.Go(func() {
					got, err := cache.GetMany(t.Context(), keys)
					if err != nil || len(got) != len(keys) {
						t.Errorf("GetMany: %d, %v", len(got), err)
					}
				})
				for _, key := range keys {
					wg.Go(func() {
						if v, err := cache.Get(t.Context(), key); err != nil || v != key {
							t.Errorf("Get: %q, %v", v, err)
						}
					})
				}
			}
		}
		wg.Wait()
		require.EqualValues(t, len(keys), loads.Load())
	})
}

// A LoadMany call keeps running until LoadTimeout after all of its callers have
// been cancelled.
func TestLoadManyOutlivesItsCallers(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var running, stopped atomic.Int64
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			LoadTimeout: time.Hour,
			LoadMany: func(ctx context.Context, keys []string) (map[string]string, error) {
				running.Add(1)
				<-ctx.Done()
				stopped.Add(1)
				return nil, ctx.Err()
			},
		})
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() {
			_, err := all[2].GetMany(ctx, []string{"a", "b", "c", "d", "e", "f"})
			done <- err
		}()
		time.Sleep(time.Second)
		require.NotZero(t, running.Load())
		require.Zero(t, stopped.Load())
		cancel()
		require.ErrorIs(t, <-done, context.Canceled)
		time.Sleep(time.Minute)
		require.Zero(t, stopped.Load())
		time.Sleep(time.Hour)
		require.Equal(t, running.Load(), stopped.Load())
	})
}
