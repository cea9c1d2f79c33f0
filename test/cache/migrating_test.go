package cache

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// The tests in this file make the calls that docs/MIGRATING.md gives for
// groupcache-go, where a zero expiry time means "never".

func TestMigratedGroupcacheWrites(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		all := clustertest.NewCaches(t, peercachetest.NewCluster(t, 3), peercache.Options[[]byte]{TTL: time.Second})
		requireValue := func(key, want string) {
			t.Helper()
			for _, cache := range all {
				value, found, err := cache.Lookup(ctx, key)
				require.NoError(t, err)
				require.Equal(t, want != "", found, key)
				require.Equal(t, want, string(value), key)
			}
		}
		var never time.Time
		expiries := map[string]time.Time{
			"never": never, "soon": time.Now().Add(5 * time.Second), "past": time.Now().Add(-time.Second),
		}
		for key, expire := range expiries {
			require.NoError(t, all[0].Set(ctx, key, []byte("old")))
			requireValue(key, "old")
			require.NoError(t, all[0].Set(ctx, key, []byte("new"), peercache.WithExpiry(expire)))
		}
		requireValue("past", "")
		time.Sleep(4 * time.Second)
		requireValue("soon", "new")
		time.Sleep(2 * time.Second)
		requireValue("soon", "")

		// The guide warns of this conversion.
		require.Error(t, all[0].Set(ctx, "never", []byte("lost"), peercache.WithTTL(time.Until(never))))
		requireValue("never", "new")

		require.NoError(t, all[1].Delete(ctx, "never"))
		requireValue("never", "")
		require.NoError(t, all[1].Set(ctx, "a", []byte("new")))
		require.NoError(t, all[1].Set(ctx, "b", []byte("new")))
		require.NoError(t, all[2].Delete(ctx, "a", "b"))
		requireValue("a", "")
		requireValue("b", "")
	})
}

func TestMigratedGroupcacheGetter(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var loads atomic.Int64
		ttls := map[string]time.Duration{"never": 0, "soon": 5 * time.Second, "converted": time.Until(time.Time{})}
		all := clustertest.NewCaches(t, peercachetest.NewCluster(t, 3), peercache.Options[[]byte]{
			Load: func(_ context.Context, key string) ([]byte, error) {
				loads.Add(1)
				if key == "missing" {
					return nil, peercache.ErrNotFound
				}
				return []byte(key), nil
			},
			MaxBytes:    1 << 20,
			LoadTTL:     func(key string, _ []byte) time.Duration { return ttls[key] },
			NegativeTTL: 5 * time.Second,
		})
		// loadsFor reads key on all members, and returns the number of loads.
		loadsFor := func(key string) int {
			t.Helper()
			loads.Store(0)
			for _, cache := range all {
				value, err := cache.Get(t.Context(), key)
				if key == "missing" {
					require.ErrorIs(t, err, peercache.ErrNotFound)
				} else {
					require.NoError(t, err)
					require.Equal(t, key, string(value))
				}
			}
			return int(loads.Load())
		}
		require.Equal(t, 1, loadsFor("never"))
		require.Equal(t, 1, loadsFor("soon"))
		require.Equal(t, 1, loadsFor("missing"))
		require.Equal(t, len(all), loadsFor("converted"))
		time.Sleep(6 * time.Second)
		require.Equal(t, 0, loadsFor("never"))
		require.Equal(t, 1, loadsFor("soon"))
		require.Equal(t, 1, loadsFor("missing"))
		require.EqualValues(t, 7, all[0].Stats().Gets)
	})
}
