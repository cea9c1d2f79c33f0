package cache

import (
	"fmt"
	"hash/crc32"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/collide"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file tests keys that an end user has chosen to have the same placement hash.

// collidingKeys returns n keys of the given cache that have the same hash as the key
// victim of the cache "things".
func collidingKeys(cache, victim string, n int) []string {
	return collide.Keys(xxhash.Sum64String(victim)^ring.Keyspace("things")^ring.Keyspace(cache), n)
}

// keepReading reads keys once a second, for the given time.
func keepReading(t *testing.T, c *peercache.Cache[string], d time.Duration, keys ...string) {
	t.Helper()
	for range d / time.Second {
		time.Sleep(time.Second)
		got, err := c.GetMany(t.Context(), keys)
		require.NoError(t, err)
		require.Equal(t, len(keys), len(got))
	}
}

func TestLenCountsKeysWithCollidingHashAndCRC(t *testing.T) {
	candidates := collide.Keys(1, 191392+1)
	keys := []string{candidates[130897], candidates[191392]}
	require.Equal(t, crc32.ChecksumIEEE([]byte(keys[0])), crc32.ChecksumIEEE([]byte(keys[1])))
	clustertest.Bubble(t, func(t *testing.T) {
		cache := clustertest.NewStores(t, peercachetest.NewCluster(t, 1), "things")[0]
		for _, key := range keys {
			require.NoError(t, cache.Set(t.Context(), key, "v"))
		}
		n, err := cache.Len(t.Context())
		require.NoError(t, err)
		require.Equal(t, 2, n)
	})
}

// The third key with a hash is stored where a lookup by hash does not find it.
func TestReadsRenewCollidingKeysOnAllOwners(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const idle = 4 * time.Second
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: idle})
		keys := collide.Keys(1, 3)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "v"))
		}
		keepReading(t, all[0], 3*idle, keys...)
		require.Zero(t, c.Nodes[1].Stats().SyncBytes, "the renewals need no repair")
		c.Kill(0)
		for _, key := range keys {
			clustertest.RequireAll(t, key, "v", all[1])
		}
	})
}

func TestReadsOfCollidingKeyRenewNoOtherValue(t *testing.T) {
	for _, name := range []string{"things", "other"} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				options := peercache.Options[string]{IdleTTL: 4 * time.Second}
				all := clustertest.NewCaches(t, c, options)
				reader := all[0]
				if name != "things" {
					var err error
					reader, err = peercache.New(c.Nodes[0], name, options)
					require.NoError(t, err)
				}
				key := collidingKeys(name, "victim", 1)[0]
				require.NoError(t, all[0].Set(t.Context(), "victim", "v"))
				require.NoError(t, reader.Set(t.Context(), key, "v"))
				keepReading(t, reader, 3*options.IdleTTL, key)
				for _, cache := range all {
					_, found, err := cache.Lookup(t.Context(), "victim")
					require.NoError(t, err)
					require.False(t, found)
				}
			})
		})
	}
}

// The keys add up to more than the queue of renewals holds.
func TestRenewalsThatDoNotFitArriveThroughRepair(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const idle = time.Minute
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{IdleTTL: idle})
		var keys []string
		for i := range 100 {
			key := fmt.Sprint(strings.Repeat("k", 60<<10), i)
			require.NoError(t, all[0].Set(t.Context(), key, "v"))
			keys = append(keys, key)
		}
		time.Sleep(idle / 2)
		keepReading(t, all[0], time.Second, keys...)
		time.Sleep(idle * 3 / 4)
		require.Positive(t, c.Nodes[1].Stats().SyncBytes)
		c.Kill(0)
		keepReading(t, all[1], time.Second, keys...)
	})
}

// A flood of one-off keys must not evict a busy counter, even if two older keys have
// the counter's hash.
func TestBusyCounterSurvivesCollidingKeys(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		cache := clustertest.NewCaches(t, c, peercache.Options[int64]{MaxBytes: 64 << 10})[0]
		increment := func(key string) int64 {
			e, err := peercache.Increment(t.Context(), cache, key, 1)
			require.NoError(t, err)
			return e.Value
		}
		for _, key := range collidingKeys("things", "victim", 2) {
			increment(key)
		}
		for i := range int64(300) {
			require.Equal(t, i+1, increment("victim"))
			for j := range 10 {
				increment(fmt.Sprint("flood-", i, "-", j))
			}
		}
	})
}
