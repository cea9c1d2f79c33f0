package load

import (
	"context"
	"errors"
	"fmt"
	"strings"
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

// TestLoadedValueTooLargeToStore checks that a loaded value above the size
// limit is returned to callers on every node and counted in LoadsTooLarge, but
// is not stored on any member.
func TestLoadedValueTooLargeToStore(t *testing.T) {
	long.Test(t)
	for _, tc := range []struct {
		name   string
		config peercache.Config
		size   int
	}{
		{"MaxValueBytes", peercache.Config{MaxValueBytes: 1000}, 1001},
		{"MaxValueBytes, above a batch", peercache.Config{MaxValueBytes: 1000}, 9 << 20},
		{"a quarter of MaxBytes", peercache.Config{MaxBytes: 4 << 20}, 1<<20 + 1},
		{"the default", peercache.Config{}, 16<<20 + 1},
		{"just below the message size limit", peercache.Config{}, 24<<20 - 1000},
	} {
		for _, many := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, LoadMany %v", tc.name, many), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
						cfg.MaxBytes = tc.config.MaxBytes
						cfg.MaxValueBytes = tc.config.MaxValueBytes
					})
					var loads atomic.Int64
					value := clustertest.LargeValue(tc.size, 1)
					opts := peercache.Options[string]{Load: func(context.Context, string) (string, error) {
						loads.Add(1)
						time.Sleep(10 * time.Millisecond)
						return value, nil
					}}
					if many {
						opts.Load = nil
						opts.LoadMany = func(_ context.Context, keys []string) (map[string]string, error) {
							values := make(map[string]string)
							for _, key := range keys {
								loads.Add(1)
								values[key] = value
							}
							time.Sleep(10 * time.Millisecond)
							return values, nil
						}
					}
					all := clustertest.NewCaches(t, c, opts)
					client := clustertest.NewCache(t, c.StartClient(), opts)
					key := clustertest.KeyOf(c, 0, 1)
					asked := int64(0)
					for _, cache := range append(all[:3:3], client) {
						clustertest.RequireLarge(t, cache, key, value)
						got, err := cache.GetMany(t.Context(), []string{key})
						require.NoError(t, err)
						require.True(t, got[key] == value)
						_, found, err := cache.Lookup(t.Context(), key)
						require.NoError(t, err)
						require.False(t, found, "the value should not be stored")
						asked += 2
						require.Equal(t, asked, loads.Load())
						require.Zero(t, cache.Stats().LoadErrors)
					}
					require.Equal(t, asked, all[0].Stats().LoadsTooLarge)
					require.Zero(
						t,
						all[1].Stats().LoadsTooLarge+all[2].Stats().LoadsTooLarge+client.Stats().LoadsTooLarge,
					)
					for _, cache := range all {
						require.Zero(t, cache.Stats().Entries)
						require.Less(t, cache.Stats().NearBytes, int64(len(value)), "only the absence may be kept")
					}

					// Concurrent callers still share a load.
					var wg sync.WaitGroup
					before := loads.Load()
					for i := range 9 {
						wg.Go(func() { clustertest.RequireLarge(t, all[i%3], key, value) })
					}
					wg.Wait()
					require.LessOrEqual(
						t,
						loads.Load()-before,
						int64(2),
						"want one load, plus at most one for callers that shared a later request",
					)
					require.ErrorIs(t, all[1].Set(t.Context(), key, value), peercache.ErrTooLarge)
				})
			})
		}
	}
}

// TestLoadedValueTooLargeToSend loads a value that does not fit in a reply. The
// member that loaded the value returns it, and other members load it again at once.
func TestLoadedValueTooLargeToSend(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		var loads atomic.Int64
		value := clustertest.LargeValue(24<<20+1000, 1)
		opts := peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
			loads.Add(1)
			if strings.HasPrefix(key, "small") {
				return "small", nil
			}
			return value, nil
		}}
		all := clustertest.NewCaches(t, c, opts)
		keys := clustertest.KeysOf(c, 3, 0, 1)
		clustertest.RequireLarge(t, all[0], keys[0], value)
		for i, cache := range all[1:] {
			before := loads.Load()
			start := time.Now()
			clustertest.RequireLarge(t, cache, keys[0], value)
			require.Less(t, time.Since(start), 100*time.Millisecond)
			require.EqualValues(t, 2, loads.Load()-before)

			small := fmt.Sprint("small-", i)
			for j := 0; clustertest.OwnersOf(c, small)[0] != 0; j++ {
				small = fmt.Sprint("small", i, j)
			}
			before = loads.Load()
			got, err := cache.GetMany(t.Context(), append(keys, small))
			require.NoError(t, err)
			for _, key := range keys {
				require.True(t, got[key] == value)
			}
			require.Equal(t, "small", got[small])
			require.EqualValues(t, 7, loads.Load()-before)
		}
	})
}

// TestUnstoredValuesShareOneReply checks that loaded values that are not stored
// are returned in a single reply if they fit. Requesting such a value a second
// time would load it again.
func TestUnstoredValuesShareOneReply(t *testing.T) {
	long.Medium(t)
	for name, opts := range map[string]peercache.Options[string]{
		"too large": {},
		"LoadTTL":   {LoadTTL: func(string, string) time.Duration { return -1 }},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) {
					if name == "too large" {
						cfg.MaxBytes = 8 << 20
					}
				})
				var loads atomic.Int64
				opts.Load = func(_ context.Context, key string) (string, error) {
					loads.Add(1)
					return clustertest.LargeValue(3<<20, uint64(len(key))), nil
				}
				all := clustertest.NewCaches(t, c, opts)
				keys := clustertest.KeysOf(c, 7, 0)
				got, err := all[1].GetMany(t.Context(), keys)
				require.NoError(t, err)
				require.Len(t, got, len(keys))
				require.EqualValues(t, len(keys), loads.Load())
			})
		})
	}
}

// TestDelegatedLoadTooLargeToStore checks that the result of a delegated load
// is returned to the caller even if it exceeds the owner's or the caller's size
// limit. A result that is too large to send is loaded again.
func TestDelegatedLoadTooLargeToStore(t *testing.T) {
	long.Medium(t)
	for size, wantLoads := range map[int]int{1001: 1, 24<<20 - 1000: 1, 25 << 20: 2} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
					if i < 2 {
						cfg.MaxValueBytes = 1000
					}
				})
				value := clustertest.LargeValue(size, 1)
				var loads atomic.Int64
				cache := clustertest.NewCache(
					t,
					c.Nodes[2],
					peercache.Options[string]{Load: func(context.Context, string) (string, error) {
						loads.Add(1)
						return value, nil
					}},
				)
				key := clustertest.KeyOf(c, 0, 1)
				for range 2 {
					before := loads.Load()
					start := time.Now()
					v, err := cache.Get(t.Context(), key)
					require.NoError(t, err)
					require.True(t, v == value)
					require.Less(t, time.Since(start), time.Second)
					require.EqualValues(t, wantLoads, loads.Load()-before)
				}
				require.Less(t, c.Nodes[0].Stats().Bytes, int64(size), "the value should not be stored")
				require.Less(t, c.Nodes[1].Stats().Bytes, int64(size), "the value should not be stored")
			})
		})
	}
}

// TestOversizedValueWithoutPeers checks that a loaded value that is too large
// to store is still returned by a single node, and by a client that cannot
// reach any owner.
func TestOversizedValueWithoutPeers(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{MaxBytes: 1 << 20})
	value := clustertest.LargeValue(1<<20, 1)
	cache := clustertest.NewCache(
		t,
		n,
		peercache.Options[string]{
			NegativeTTL: time.Minute,
			Load:        func(context.Context, string) (string, error) { return value, nil },
		},
	)
	for range 3 {
		clustertest.RequireLarge(t, cache, "k", value)
	}
	require.EqualValues(t, 3, cache.Stats().Loads)
	require.EqualValues(t, 3, cache.Stats().LoadsTooLarge)
	require.Zero(t, cache.Stats().LoadErrors)

	cluster := clustertest.StartNode(
		t,
		peercache.Config{Client: true, Join: []string{"127.0.0.1:1"}, MaxBytes: 1 << 20},
	)
	client := clustertest.NewCache(
		t,
		cluster,
		peercache.Options[string]{Load: func(context.Context, string) (string, error) { return value, nil }},
	)
	clustertest.RequireLarge(t, client, "k", value)
}

type row struct{ Name string }

// TestNilFromALoaderIsAValue checks that a nil pointer returned by a loader
// with a nil error is cached like any other value.
func TestNilFromALoaderIsAValue(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		var loads atomic.Int64
		var all []*peercache.Cache[*row]
		for _, n := range c.Nodes {
			cache, err := peercache.New(n, "rows", peercache.Options[*row]{
				NegativeTTL: time.Second,
				Load: func(_ context.Context, key string) (*row, error) {
					loads.Add(1)
					if key == "none" {
						return nil, peercache.ErrNotFound
					}
					return nil, nil
				},
			})
			require.NoError(t, err)
			all = append(all, cache)
		}
		for range 3 {
			for _, cache := range all {
				v, err := cache.Get(t.Context(), "nil")
				require.NoError(t, err)
				require.Nil(t, v)
				_, err = cache.Get(t.Context(), "none")
				require.ErrorIs(t, err, peercache.ErrNotFound)
			}
			time.Sleep(10 * time.Second)
		}
		require.EqualValues(t, 1+3, loads.Load(), "nil should be loaded once, and the missing key once per round")
		v, found, err := all[1].Lookup(t.Context(), "nil")
		require.NoError(t, err)
		require.True(t, found)
		require.Nil(t, v)
		require.NoError(t, all[0].Set(t.Context(), "set", nil))
		v, err = all[2].Get(t.Context(), "set")
		require.NoError(t, err)
		require.Nil(t, v)
		require.False(t, errors.Is(err, peercache.ErrNotFound))
	})
}

// TestErrorsNameTheKeyOnce checks that errors from Set and SetMany mention the
// key exactly once.
func TestErrorsNameTheKeyOnce(t *testing.T) {
	cache := clustertest.NewCache(
		t,
		clustertest.StartNode(t, peercache.Config{MaxValueBytes: 1000}),
		peercache.Options[string]{},
	)
	large := strings.Repeat("x", 1001)
	setErrs := []error{
		cache.Set(t.Context(), "k", large),
		cache.SetMany(t.Context(), map[string]string{"k": large}),
	}
	for _, err := range setErrs {
		require.ErrorIs(t, err, peercache.ErrTooLarge)
		require.NotContains(t, err.Error(), `"k"`)
	}
}
