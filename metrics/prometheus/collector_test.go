package peercacheprom

import (
	"context"
	"errors"
	"maps"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// labelsOf lists every metric and its labels. Users' dashboards depend on these
// names, so entries must not be removed.
var labelsOf = map[string]string{
	"peercache_requests_total":                "cache op result",
	"peercache_request_duration_seconds":      "cache op result",
	"peercache_request_time_seconds_total":    "cache op result",
	"peercache_loads_total":                   "cache outcome",
	"peercache_load_duration_seconds":         "cache",
	"peercache_loads_coalesced_total":         "cache",
	"peercache_loads_in_flight":               "cache",
	"peercache_stale_hits_total":              "cache",
	"peercache_direct_queries_total":          "cache",
	"peercache_load_pauses_total":             "cache",
	"peercache_refreshes_total":               "cache",
	"peercache_refresh_errors_total":          "cache",
	"peercache_value_errors_total":            "cache reason",
	"peercache_tag_overflows_total":           "",
	"peercache_entries":                       "cache tier",
	"peercache_bytes":                         "cache tier",
	"peercache_limit_bytes":                   "",
	"peercache_early_evictions_total":         "cache",
	"peercache_evictions_total":               "cache",
	"peercache_expirations_total":             "cache",
	"peercache_near_invalidations_total":      "cache",
	"peercache_lease_renewals_total":          "cache",
	"peercache_lease_waits_total":             "cache",
	"peercache_entry_age_at_hit_seconds":      "cache",
	"peercache_entry_age_at_eviction_seconds": "cache",
	"peercache_peer_requests_total":           "outcome peer",
	"peercache_peer_latency_seconds":          "peer",
	"peercache_peer_smoothed_latency_seconds": "peer",
	"peercache_hedges_total":                  "",
	"peercache_members":                       "state",
	"peercache_shards":                        "role state",
	"peercache_table_changes_total":           "",
	"peercache_table_digest_info":             "digest",
	"peercache_partial_writes_total":          "",
	"peercache_pauses_total":                  "",
	"peercache_clock_offset_seconds":          "peer",
	"peercache_peer_overloaded":               "peer state",
	"peercache_repair_bytes_total":            "direction",
	"peercache_audit_checked_total":           "after",
	"peercache_audit_mismatches_total":        "after",
	"peercache_group_epoch":                   "",
	"peercache_group_info":                    "generation leader",
	"peercache_group_voters":                  "",
	"peercache_group_lease":                   "",
	"peercache_group_losses_total":            "",
}

// runWorkload starts a three-node cluster and performs a load, a hit, a
// not-found load, a failed load and a Set. The caller retries the failed load, because it
// has failed on another member.
func runWorkload(t *testing.T) *peercachetest.Cluster {
	ctx := t.Context()
	c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.Name = string(rune('a' + i)) })
	var first *peercache.Cache[string]
	for _, node := range c.Nodes {
		users, err := peercache.New(
			node,
			"users",
			peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
				time.Sleep(30 * time.Millisecond)
				switch key {
				case "none":
					return "", peercache.ErrNotFound
				case "value":
					return "v", nil
				}
				return "", errors.New("no database")
			}},
		)
		require.NoError(t, err)
		if first == nil {
			first = users
		}
	}
	failing := "fail"
	for c.Nodes[0].Owners("users", failing)[0].Name == "a" {
		failing += "!"
	}
	for _, key := range []string{"value", "value", "none", failing} {
		_, _ = first.Get(ctx, key)
	}
	require.NoError(t, first.Set(ctx, "set", "v"))
	time.Sleep(time.Second)
	return c
}

func gather(t *testing.T, c prometheus.Collector) map[string]*dto.MetricFamily {
	registry := prometheus.NewPedanticRegistry()
	require.NoError(t, registry.Register(c))
	families, err := registry.Gather()
	require.NoError(t, err)
	byName := make(map[string]*dto.MetricFamily)
	for _, f := range families {
		byName[f.GetName()] = f
	}
	return byName
}

// overload starves member i for long enough that it steps aside.
func overload(c *peercachetest.Cluster, i int) {
	for range 30 {
		c.Pause(i)
		time.Sleep(200 * time.Millisecond)
		c.Resume(i)
		time.Sleep(5 * time.Millisecond)
	}
}

func TestOverloadedPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := runWorkload(t)
		overload(c, 2)
		series := gather(t, NewCollector(c.Nodes[0], c.Nodes[1]))["peercache_peer_overloaded"].GetMetric()
		require.Len(t, series, 1)
		require.Equal(t, "c", series[0].Label[0].GetValue())
		require.Equal(t, "stepped_aside", series[0].Label[1].GetValue())
		require.InDelta(t, 1, series[0].GetGauge().GetValue(), 0)
	})
}

func TestNamesAndLabels(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := runWorkload(t)
		overload(c, 2)
		all := NewCollector(c.Nodes...)
		problems, err := testutil.CollectAndLint(all)
		require.NoError(t, err)
		require.Empty(t, problems)

		given := make(map[string]string)
		for name, f := range gather(t, all) {
			for _, m := range f.Metric {
				var labels []string
				for _, label := range m.Label {
					labels = append(labels, label.GetName())
				}
				given[name] = strings.Join(labels, " ")
			}
		}
		require.Equal(t, labelsOf, given)
		require.Len(t, descriptions, len(labelsOf))
	})
}

// TestValues checks that the metrics of several nodes are summed, but that each
// cluster member is counted only once.
func TestValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := runWorkload(t)
		require.NoError(t, testutil.CollectAndCompare(NewCollector(c.Nodes...), strings.NewReader(`
# HELP peercache_loads_total Keys loaded by this process, by outcome.
# TYPE peercache_loads_total counter
peercache_loads_total{cache="users",outcome="absent"} 1
peercache_loads_total{cache="users",outcome="canceled"} 0
peercache_loads_total{cache="users",outcome="error"} 2
peercache_loads_total{cache="users",outcome="ok"} 1
# HELP peercache_members Number of cluster members known to this process, by state.
# TYPE peercache_members gauge
peercache_members{state="active"} 3
peercache_members{state="joining"} 0
peercache_members{state="leaving"} 0
# HELP peercache_shards Number of shards owned by this process, by role and sync state.
# TYPE peercache_shards gauge
peercache_shards{role="primary",state="synced"} 4096
peercache_shards{role="primary",state="syncing"} 0
peercache_shards{role="replica",state="synced"} 4096
peercache_shards{role="replica",state="syncing"} 0
`), "peercache_loads_total", "peercache_members", "peercache_shards"))

		one := gather(t, NewCollector(c.Nodes[0]))
		require.Len(t, one["peercache_table_digest_info"].Metric, 1)
		require.Len(t, one["peercache_peer_latency_seconds"].Metric, 2)
		requests := make(map[string]float64)
		for _, m := range one["peercache_requests_total"].Metric {
			requests[m.Label[1].GetValue()+" "+m.Label[2].GetValue()] += m.Counter.GetValue()
		}
		require.Equal(t, 1., requests["set ok"])
		require.Equal(t, 5., sum(maps.Values(requests)))
	})
}

func TestOutageAndTagCounters(t *testing.T) {
	s := newScrape()
	s.addCache("users", peercache.CacheStats{
		StaleHits: 5, Refreshes: 4, RefreshErrors: 3, DirectQueries: 6, LoadPauses: 7,
	})
	s.addNode(peercache.Stats{TagOverflows: 2})
	all := gather(t, prometheus.CollectorFunc(s.send))
	for name, want := range map[string]float64{
		"stale_hits": 5, "refreshes": 4, "refresh_errors": 3, "tag_overflows": 2,
		"direct_queries": 6, "load_pauses": 7,
	} {
		require.Equal(t, want, all["peercache_"+name+"_total"].Metric[0].Counter.GetValue(), name)
	}
}

func TestValueErrors(t *testing.T) {
	s := newScrape()
	s.addCache("users", peercache.CacheStats{EncodeErrors: 1, DecodeErrors: 2, LoadsTooLarge: 3})
	got := make(map[string]float64)
	for _, m := range gather(t, prometheus.CollectorFunc(s.send))["peercache_value_errors_total"].Metric {
		got[m.Label[0].GetValue()+" "+m.Label[1].GetValue()] = m.Counter.GetValue()
	}
	require.Equal(t, map[string]float64{"users encode": 1, "users decode": 2, "users size": 3}, got)
}

func sum(values func(func(float64) bool)) (n float64) {
	for v := range values {
		n += v
	}
	return n
}

func TestHistogram(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := runWorkload(t)
		h := gather(t, NewCollector(c.Nodes...))["peercache_load_duration_seconds"].Metric[0].Histogram
		require.EqualValues(t, 4, h.GetSampleCount())
		require.InDelta(t, 0.12, h.GetSampleSum(), 1e-6)
		require.Len(t, h.Bucket, len(durations))
		for _, b := range h.Bucket {
			if b.GetUpperBound() < 0.03 {
				require.Zero(t, b.GetCumulativeCount())
			} else {
				require.EqualValues(t, 4, b.GetCumulativeCount())
			}
		}
		require.EqualValues(t, nativeSchema, h.GetSchema())
		require.Equal(t, []int64{4}, h.PositiveDelta)
	})
}

// TestUpTo checks that counts are interpolated when a classic bucket boundary
// falls inside one of the node's buckets.
func TestUpTo(t *testing.T) {
	bucket := peercache.Bucket{From: 1 << 30, Below: 1<<30 + 1<<27, Count: 16}
	h := histogram{Count: 16, Buckets: []peercache.Bucket{bucket}}
	second := float64(1<<30) / 1e9
	for part, n := range map[float64]uint64{0.5: 0, 1: 0, 1.0625: 8, 1.125: 16, 2: 16} {
		require.Equal(t, n, h.upTo(part*second), part)
	}
}

// TestOddNames checks that a scrape succeeds despite cache names with invalid
// UTF-8 and duplicate member names.
func TestOddNames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.Name = "same" })
		_, err := peercache.New(c.Nodes[0], "\xff odd", peercache.Options[string]{})
		require.NoError(t, err)
		all := gather(t, NewCollector(c.Nodes[0]))
		require.Len(t, all["peercache_peer_latency_seconds"].Metric, 1)
		require.Equal(t, "\uFFFD odd", all["peercache_entries"].Metric[0].Label[0].GetValue())
	})
}

// The alerts PeercacheTooSmall and PeercacheEarlyEvictions need these series from a member
// that has never opened the cache.
func TestCacheOfClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 4 << 20 })
		sessions, err := peercache.New(c.StartClient(), "sessions", peercache.Options[[]byte]{TTL: time.Hour})
		require.NoError(t, err)
		for i := range 1000 {
			require.NoError(t, sessions.Set(t.Context(), strconv.Itoa(i), make([]byte, 8000)))
		}
		all := gather(t, NewCollector(c.Nodes...))
		evictions := all["peercache_evictions_total"].Metric[0].Counter.GetValue()
		require.Greater(t, evictions, 500.0)
		require.InDelta(t, evictions, all["peercache_early_evictions_total"].Metric[0].Counter.GetValue(), 0)
		ages := all["peercache_entry_age_at_eviction_seconds"].Metric[0].Histogram
		require.InDelta(t, evictions, ages.GetSampleCount(), 0)
	})
}
