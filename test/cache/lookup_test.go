package cache

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestLookupCache(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{})
	made, err := peercache.New(n, "users", peercache.Options[string]{})
	require.NoError(t, err)
	got, err := peercache.LookupCache[string](n, "users")
	require.NoError(t, err)
	require.Same(t, made, got)
	_, err = peercache.LookupCache[int](n, "users")
	require.ErrorContains(t, err, `cache "users" has type *peercache.Cache[string] on this node`)
	_, err = peercache.LookupCache[string](n, "others")
	require.ErrorIs(t, err, peercache.ErrNotFound)
	require.NoError(t, made.Close())
	_, err = peercache.LookupCache[string](n, "users")
	require.ErrorIs(t, err, peercache.ErrNotFound)
	require.NoError(t, n.Close())
	_, err = peercache.LookupCache[string](n, "users")
	require.ErrorIs(t, err, peercache.ErrClosed)
	_, err = peercache.LookupCache[string](nil, "users")
	require.EqualError(t, err, `peercache: LookupCache "users": node is nil`)
}

// TestWritesWithCanceledContextHaveNoEffect checks that a write with a canceled
// context fails without changing the cache, even if the write needs no network
// request.
func TestWritesWithCanceledContextHaveNoEffect(t *testing.T) {
	cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), peercache.Options[string]{})
	require.NoError(t, cache.Set(t.Context(), "k", "before"))
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, cache.Set(ended, "k", "after"), context.Canceled)
	require.ErrorIs(
		t,
		clustertest.Err(cache.Update(ended, "k", func(string, bool) (string, error) { return "after", nil })),
		context.Canceled,
	)
	require.ErrorIs(t, cache.Delete(ended, "k"), context.Canceled)
	require.ErrorIs(t, cache.Clear(ended), context.Canceled)
	v, err := cache.Get(t.Context(), "k")
	require.NoError(t, err)
	require.Equal(t, "before", v)
}
