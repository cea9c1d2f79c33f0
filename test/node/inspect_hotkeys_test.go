package node

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// hotRates returns the rates of the hot keys of a cache's report, by key.
func hotRates(c report.Cache) map[string]float64 {
	rates := make(map[string]float64)
	for _, k := range c.Hot {
		rates[*k.Key] = k.PerSecond
	}
	return rates
}

func TestHotKeyNeedsEnoughSamples(t *testing.T) {
	for name, tt := range map[string]struct {
		members      int
		misses, hits int // on each member; a miss is counted exactly, and one in 64 hits is sampled
		listed       bool
	}{
		"two misses":                  {1, 2, 0, false},
		"ten misses":                  {1, 10, 0, true},
		"two sampled hits":            {1, 0, 160, false},
		"ten misses, one sampled hit": {1, 10, 100, false},
		"ten sampled hits":            {1, 0, 640, true},
		"two samples on each member":  {4, 0, 160, true},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, tt.members)
				var caches []*peercache.Cache[string]
				for _, n := range c.Nodes {
					caches = append(caches, clustertest.NewStore(t, n, "users"))
				}
				read := func(times int) {
					for _, cache := range caches {
						for range times {
							_, _, err := cache.Lookup(t.Context(), "k")
							require.NoError(t, err)
						}
					}
				}
				c.Nodes[0].Report(t.Context(), report.Options{}) // starts tracking
				read(tt.misses)
				require.NoError(t, caches[0].Set(t.Context(), "k", "v"))
				read(tt.hits)
				time.Sleep(time.Second)

				r := c.Nodes[0].Report(t.Context(), report.Options{Keys: true})
				rate, listed := hotRates(r.Caches[0].Cache)["k"]
				require.Equal(t, tt.listed, listed, "%v reads per second", rate)
				require.Equal(t, r.Caches, report.Sum(r.Members), "the status page sums the members again")
			})
		})
	}
}

// Two hot keys are read among 1,000 keys with 0.2 reads per second each, while a viewer
// requests a report every second.
func TestHotKeyRates(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		cache := clustertest.NewStore(t, c.Nodes[0], "users")
		want := map[string]float64{"hottest": 4000, "hot": 1000}
		for i := range 1000 {
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), "v"))
		}
		for key := range want {
			require.NoError(t, cache.Set(t.Context(), key, "v"))
		}
		random := rand.New(rand.NewPCG(1, 2))
		for second := range 30 {
			rates := hotRates(c.Nodes[0].Report(t.Context(), report.Options{Keys: true}).Caches[0].Cache)
			for key, rate := range rates {
				require.Contains(t, want, key, "a rarely read key has %.1f reads per second", rate)
			}
			if second >= 10 {
				require.InEpsilon(t, want["hottest"], rates["hottest"], 0.1)
				require.InEpsilon(t, want["hot"], rates["hot"], 0.4)
			}
			for range 5200 {
				key := "hottest"
				if i := random.IntN(5200); i < 200 {
					key = fmt.Sprint(random.IntN(1000))
				} else if i < 1200 {
					key = "hot"
				}
				_, err := cache.Get(t.Context(), key)
				require.NoError(t, err)
			}
			time.Sleep(time.Second)
		}
	})
}
