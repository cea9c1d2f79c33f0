package load

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// cyclicLoader returns options with a loader that calls get for the next key in
// keys, wrapping around at the end.
func cyclicLoader(
	keys []string,
	all *[]*peercache.Cache[string],
	member int,
	get func(ctx context.Context, c *peercache.Cache[string], key string) (string, error),
) peercache.Options[string] {
	next := make(map[string]string)
	for i, key := range keys {
		next[key] = keys[(i+1)%len(keys)]
	}
	return peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
		return get(ctx, (*all)[member], next[key])
	}}
}

func byGet(ctx context.Context, c *peercache.Cache[string], key string) (string, error) {
	return c.Get(ctx, key)
}

func byGetMany(ctx context.Context, c *peercache.Cache[string], key string) (string, error) {
	values, err := c.GetMany(ctx, []string{key})
	return values[key], err
}

// A load cycle fails immediately, regardless of how many keys and members it
// spans and which member starts it.
func TestLoadCycle(t *testing.T) {
	long.Medium(t)
	getters := map[string]func(context.Context, *peercache.Cache[string], string) (string, error){
		"Get":     byGet,
		"GetMany": byGetMany,
	}
	for name, get := range getters {
		layouts := map[string][]int{
			"one key":       {0},
			"one member":    {0, 0},
			"two members":   {0, 1},
			"three members": {0, 1, 2},
		}
		for rings, owners := range layouts {
			t.Run(name+", "+rings, func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3)
					var keys []string
					for i, owner := range owners {
						keys = append(keys, clustertest.KeysOf(c, i+1, owner, (owner+1)%3)[i])
					}
					all := make([]*peercache.Cache[string], 3)
					for i, n := range c.Nodes {
						var err error
						all[i], err = peercache.New(n, "things", cyclicLoader(keys, &all, i, get))
						require.NoError(t, err)
					}
					for _, cache := range all {
						_, err := get(t.Context(), cache, keys[0])
						require.ErrorIs(t, err, peercache.ErrLoadCycle)
						require.ErrorIs(t, err, peercache.ErrLoad)
						require.NotErrorIs(t, err, context.DeadlineExceeded)
						require.ErrorContains(t, err, `cache "things"`)
					}
				})
			})
		}
	}
}

func TestLoadCycleAcrossCaches(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		var a, b *peercache.Cache[string]
		a, err := peercache.New(
			n,
			"a",
			peercache.Options[string]{
				Load: func(ctx context.Context, key string) (string, error) { return b.Get(ctx, key) },
			},
		)
		require.NoError(t, err)
		b, err = peercache.New(
			n,
			"b",
			peercache.Options[string]{LoadMany: func(ctx context.Context, keys []string) (map[string]string, error) {
				return a.GetMany(ctx, keys)
			}},
		)
		require.NoError(t, err)
		_, err = a.Get(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrLoadCycle)
		require.ErrorContains(t, err, `cache "a"`)
	})
}

// A load cycle is also detected when the owners have no loader and delegate the
// load to the caller.
func TestDelegatedLoadCycle(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		key := clustertest.KeyOf(c, 0, 1)
		var cache *peercache.Cache[string]
		cache, err := peercache.New(c.Nodes[2], "things", peercache.Options[string]{
			Load: func(ctx context.Context, key string) (string, error) { return cache.Get(ctx, key) },
		})
		require.NoError(t, err)
		_, err = cache.Get(t.Context(), key)
		require.ErrorIs(t, err, peercache.ErrLoadCycle)
	})
}

// A loader may read other keys, and may read its own key once that key has a
// value.
func TestLoaderMayReadStoredKeys(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		var cache *peercache.Cache[string]
		cache, err := peercache.New(
			n,
			"things",
			peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
				if len(key) > 1 {
					return cache.Get(ctx, key[1:])
				}
				if err := cache.Set(ctx, key, "written"); err != nil {
					return "", err
				}
				return cache.Get(ctx, key)
			}},
		)
		require.NoError(t, err)
		v, err := cache.Get(t.Context(), "abcdef")
		require.NoError(t, err)
		require.Equal(t, "written", v)
	})
}

// A cycle cannot be detected if the loader does not pass on its context, so the
// load fails after LoadTimeout.
func TestUndetectedLoadCycleTimesOut(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		var cache *peercache.Cache[string]
		cache, err := peercache.New(n, "things", peercache.Options[string]{
			LoadTimeout: 3 * time.Second,
			Load: func(_ context.Context, key string) (string, error) {
				return cache.Get(context.Background(), key)
			},
		})
		require.NoError(t, err)
		_, err = cache.Get(t.Context(), "k")
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}
