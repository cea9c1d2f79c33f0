package membership

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// inZones puts node i in the zone that is named by the letter zones[i]. A space
// stands for no zone.
func inZones(zones string) func(int, *peercache.Config) {
	return func(i int, cfg *peercache.Config) { cfg.Zone = strings.TrimSpace(zones[i : i+1]) }
}

// storeSessions writes sessions of 1,000 bytes, and returns their keys.
func storeSessions(t *testing.T, cache *peercache.Cache[string], count int) (keys []string) {
	values := make(map[string]string)
	for i := range count {
		key := fmt.Sprint("session", i)
		keys = append(keys, key)
		values[key] = strings.Repeat("s", 1000)
	}
	require.NoError(t, cache.SetMany(t.Context(), values))
	return keys
}

func requireSessions(t *testing.T, cache *peercache.Cache[string], keys []string) {
	t.Helper()
	found, err := cache.GetMany(t.Context(), keys)
	require.NoError(t, err)
	require.Zero(t, len(keys)-len(found), "lost sessions, of %d", len(keys))
}

// The first member of a new zone must not get a copy of every shard. It could not
// hold them, and the other owners would follow its evictions.
func TestFirstMemberOfZoneLosesNoSessions(t *testing.T) {
	long.Medium(t)
	for _, zones := range []string{"aaaaab", "aaaaa "} {
		t.Run(zones, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const maxBytes = 4 << 20
				c := peercachetest.NewCluster(t, 5, inZones(zones),
					func(_ int, cfg *peercache.Config) { cfg.MaxBytes = maxBytes })
				clustertest.WaitGracePeriod(c) // Previous owners would receive the writes too.
				sessions := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{TTL: time.Hour})
				keys := storeSessions(t, sessions, 4500)
				require.InEpsilon(t, maxBytes/2, sessions.Stats().Bytes, 0.2, "the members must be half full")

				c.Start(5)
				c.WaitAgree()
				clustertest.WaitGracePeriod(c)
				time.Sleep(5 * time.Second) // for any eviction to reach the other owners
				requireSessions(t, sessions, keys)
			})
		})
	}
}

func TestLossOfZoneLosesNoSessions(t *testing.T) {
	long.Medium(t)
	for _, zones := range []string{"aab", "aaabbbc"} {
		t.Run(zones, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, len(zones), inZones(zones))
				sessions := clustertest.NewCache(t, c.Nodes[len(zones)-1], peercache.Options[string]{})
				keys := storeSessions(t, sessions, 1000)
				for i := range strings.Count(zones, "a") {
					c.Kill(i)
				}
				c.WaitAgree()
				requireSessions(t, sessions, keys)
			})
		})
	}
}

func TestUnequalZonesAreReported(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const warning, recovery = "zones are too unequal", "zones are no longer too unequal"
		var logs, clientLogs clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, inZones("aaabab"), func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Logger = logs.Logger()
			}
		})
		c.StartClient(func(cfg *peercache.Config) { cfg.Logger = clientLogs.Logger() })
		problems := func() string { return fmt.Sprint(c.Nodes[0].Report(t.Context(), report.Options{}).Problems) }
		require.Empty(t, logs.Matching("zones are"), "a cluster in one zone is no cause for a warning")
		require.NotContains(t, problems(), "zone")

		c.Start(3)
		c.WaitAgree()
		require.Empty(t, logs.Matching(warning), "a deploy may unbalance the zones")
		time.Sleep(3 * time.Minute)
		require.Len(t, logs.Matching("WARN", warning, fmt.Sprint("shards=", ring.Shards/4)), 1)
		diagnosis := fmt.Sprintf("%d of %d shards have all copies in one zone", ring.Shards/4, ring.Shards)
		require.Contains(t, problems(), diagnosis)

		c.Start(4)
		c.WaitAgree()
		require.Len(t, logs.Matching("zones are"), 1, "the condition has not changed")

		c.Start(5)
		c.WaitAgree()
		require.Len(t, logs.Matching(recovery), 1)
		require.Len(t, logs.Matching(warning), 1)
		require.NotContains(t, problems(), "zone")
		require.Empty(t, clientLogs.Matching("zones are"))
	})
}
