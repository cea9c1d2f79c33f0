package cache

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// requestCounts returns the number of requests, keyed by operation and result.
func requestCounts(s peercache.CacheStats) map[string]int64 {
	counts := make(map[string]int64)
	for _, r := range s.Requests {
		counts[r.Op+" "+r.Result] = r.Count
	}
	return counts
}

// TestRequestsByResult checks that CacheStats counts each request under the
// right operation and result.
func TestRequestsByResult(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{
				NegativeTTL:       time.Hour,
				DisableNearLeases: true,
				Load: func(ctx context.Context, key string) (string, error) {
					time.Sleep(100 * time.Millisecond)
					switch {
					case strings.HasPrefix(key, "none"):
						return "", peercache.ErrNotFound
					case strings.HasPrefix(key, "fail"):
						return "", errors.New("failed")
					}
					return "value", nil
				},
			},
		)
		own := clustertest.KeyOf(c, 0)
		other := clustertest.KeyOf(c, 1)
		none := "none"
		for clustertest.OwnersOf(c, none)[0] != 1 {
			none += "."
		}
		failing := "fail"
		for clustertest.OwnersOf(c, failing)[0] != 1 {
			failing += "."
		}
		get := func(key string, times int) {
			for range times {
				_, _ = all[0].Get(ctx, key)
			}
		}
		get(own, 4)     // one load, one store hit, two near cache hits
		get(other, 4)   // one load on the owner, then three peer hits
		get(none, 3)    // one load, then two negative cache hits
		get(failing, 2) // two failed loads on the owner, and one retry by the caller
		_, err := all[0].GetMany(ctx, []string{own, other, "many " + own, "many " + other})
		require.NoError(t, err)
		_, ok, err := all[0].Lookup(ctx, "absent")
		require.NoError(t, err)
		require.False(t, ok)
		require.NoError(t, all[0].SetMany(ctx, map[string]string{"a": "1", "b": "2"}))
		require.ErrorIs(t, all[0].Set(ctx, "a", "3", peercache.IfAbsent()), peercache.ErrConflict)
		require.NoError(t, all[0].Delete(ctx, "a"))

		s := all[0].Stats()
		require.Equal(t, map[string]int64{
			"get near":     s.NearHits,
			"get store":    s.StoreHits,
			"get peer":     4,
			"get load":     4,
			"get negative": 2,
			"get absent":   2,
			"get error":    2,
			"set ok":       2,
			"set conflict": 1,
			"delete ok":    1,
		}, requestCounts(s))
		require.EqualValues(t, 4, s.NearHits+s.StoreHits)
		require.EqualValues(t, 18, s.Gets)
		require.EqualValues(t, 8, s.Misses)
		require.InDelta(t, 10./18, s.HitRatio(), 1e-9)
		for _, r := range s.Requests {
			if r.Result == "load" {
				require.InEpsilon(t, 100*time.Millisecond, r.Time.Quantile(0.5), 0.13)
				require.Equal(t, r.Count, r.Time.Count)
			}
		}
		o := all[1].Stats()
		require.Equal(
			t,
			[]int64{4, 1, 3},
			[]int64{s.LoadsOK + o.LoadsOK, s.LoadsAbsent + o.LoadsAbsent, s.LoadErrors + o.LoadErrors},
		)
		both := s.Loads + o.Loads
		require.EqualValues(t, 8, both)
		require.EqualValues(t, both, s.LoadTime.Count+o.LoadTime.Count)
		require.Zero(t, s.LoadsInFlight)
		require.Zero(t, peercache.CacheStats{}.HitRatio())

		n := c.Nodes[0].Stats()
		require.Equal(t, n.ShardsPrimary, n.PrimaryShardsSynced)
		require.GreaterOrEqual(t, n.Peers[0].Answers, s.PeerGets)
		require.Zero(t, n.Peers[0].Failures)
		require.Positive(t, n.Peers[0].Time.Count)
	})
}

func TestLoadsInFlight(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		node, err := peercache.Start(t.Context(), peercache.Config{})
		require.NoError(t, err)
		defer node.Close()
		src := &clustertest.Source{Delay: time.Second}
		c := clustertest.NewCache(t, node, peercache.Options[string]{Load: src.Load})
		for i := range 3 {
			go c.Get(t.Context(), fmt.Sprint(i))
		}
		time.Sleep(time.Millisecond)
		require.EqualValues(t, 3, c.Stats().LoadsInFlight)
		time.Sleep(time.Second)
		require.Zero(t, c.Stats().LoadsInFlight)
	})
}

// TestAgeHistograms checks the AgeAtHit and AgeAtEviction histograms. One hit
// in 64 is sampled and is counted 64 times.
func TestAgeHistograms(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		node, err := peercache.Start(ctx, peercache.Config{MaxBytes: 1 << 20})
		require.NoError(t, err)
		defer node.Close()
		c := clustertest.NewCache(t, node, peercache.Options[[]byte]{})
		require.NoError(t, c.Set(ctx, "k", nil))
		time.Sleep(time.Minute)
		for range 6400 {
			_, err := c.Get(ctx, "k")
			require.NoError(t, err)
		}
		s := c.Stats()
		require.InDelta(t, 6400, s.AgeAtHit.Count, 40*64)
		for _, q := range []float64{0, 1} {
			require.InEpsilon(t, time.Minute, s.AgeAtHit.Quantile(q), 0.13)
		}
		for i := range 2000 {
			require.NoError(t, c.Set(ctx, fmt.Sprint(i), make([]byte, 1<<10)))
			time.Sleep(time.Second)
		}
		s = c.Stats()
		require.Positive(t, s.Evictions)
		require.Equal(t, s.Evictions, s.AgeAtEviction.Count)
		require.Greater(t, s.AgeAtEviction.Quantile(0.5), time.Minute)
		require.Less(t, s.AgeAtEviction.Quantile(1), time.Hour)
	})
}

func TestCachesByName(t *testing.T) {
	node, err := peercache.Start(t.Context(), peercache.Config{})
	require.NoError(t, err)
	defer node.Close()
	require.Empty(t, node.Caches())
	for _, name := range []string{"users", "a"} {
		c, err := peercache.New(node, name, peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, c.Set(t.Context(), "k", name))
	}
	require.Equal(t, []string{"a", "users"}, node.Caches())
	s, ok := node.CacheStats("users")
	require.True(t, ok)
	require.EqualValues(t, 1, s.Sets)
	_, ok = node.CacheStats("no such")
	require.False(t, ok)
}

// TestStatsJSONRoundTrip checks that states, sources and errors are marshaled
// to JSON as readable strings, and that statistics survive being marshaled and
// unmarshaled.
func TestStatsJSONRoundTrip(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) {
			cfg.Join = append(cfg.Join, "10.9.9.9:1")
			cfg.Discover = func(context.Context) ([]string, error) { return nil, errors.New("no such record") }
		})
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{
				Load: func(context.Context, string) (string, error) { return "", errors.New("failed") },
			},
		)
		for i := range 20 {
			_, err := all[0].Get(ctx, fmt.Sprint(i))
			require.ErrorIs(t, err, peercache.ErrLoad)
			require.NoError(t, all[0].Set(ctx, fmt.Sprint(i), "v"))
		}
		time.Sleep(20 * time.Second)
		text, err := json.Marshal(c.Nodes[0].Stats())
		require.NoError(t, err)
		require.Contains(t, string(text), `"State":"active","TableDigest"`)
		require.Contains(t, string(text), `"DiscoverErr":"peercache: Discover: no such record"`)
		require.Contains(t, string(text), `"AnnounceErr":null`)
		require.Regexp(t, `"Addr":"10.9.9.9:1","LastContact":"0001-01-01T00:00:00Z","Err":"[^"]+"`, string(text))

		var m peercache.Member
		text, err = json.Marshal(c.Nodes[0].Self())
		require.NoError(t, err)
		require.NoError(t, json.Unmarshal(text, &m))
		require.Equal(t, c.Nodes[0].Self(), m)
		require.Error(t, json.Unmarshal([]byte(`"asleep"`), &m.State))

		for s := peercache.SourceNone; s <= peercache.SourceLoad; s++ {
			text, err := json.Marshal(s)
			require.NoError(t, err)
			require.Equal(t, `"`+s.String()+`"`, string(text))
			var same peercache.Source
			require.NoError(t, json.Unmarshal(text, &same))
			require.Equal(t, s, same)
		}
		require.Error(t, json.Unmarshal([]byte(`"moon"`), new(peercache.Source)))

		c.Kill(1)
		var s peercache.Stats
		clustertest.Eventually(t, "Stats reports the peer's error", func() bool {
			s = c.Nodes[0].Stats()
			return len(s.Peers) == 1 && s.Peers[0].Err != nil
		})
		text, err = json.Marshal(s)
		require.NoError(t, err)
		var same peercache.Stats
		require.NoError(t, json.Unmarshal(text, &same))
		again, err := json.Marshal(same)
		require.NoError(t, err)
		require.Equal(t, string(text), string(again))
		require.EqualError(t, same.DiscoverErr, s.DiscoverErr.Error())
		require.NoError(t, same.AnnounceErr)
		require.EqualError(t, same.Peers[0].Err, s.Peers[0].Err.Error())
		require.Equal(t, s.Peers[0].Member, same.Peers[0].Member)
		failed := 0
		for i, seed := range s.Seeds {
			if seed.Err == nil {
				require.NoError(t, same.Seeds[i].Err)
				continue
			}
			failed++
			require.EqualError(t, same.Seeds[i].Err, seed.Err.Error())
		}
		require.Positive(t, failed)

		counted := all[0].Stats()
		require.Positive(t, counted.LoadErrors)
		text, err = json.Marshal(map[string]peercache.CacheStats{all[0].Name(): counted})
		require.NoError(t, err)
		var caches map[string]peercache.CacheStats
		require.NoError(t, json.Unmarshal(text, &caches))
		require.Equal(t, map[string]peercache.CacheStats{"things": counted}, caches)

		_, err = all[0].GetMany(ctx, []string{"other"})
		for _, err := range []error{
			err, err.(*peercache.KeysError).Errs["other"],
			&peercache.ConfigError{Problems: []string{"Weight: too much"}},
			&peercache.PartialWriteError{Missing: c.Nodes[0].Members(), Err: errors.New("silent")},
		} {
			text, failed := json.Marshal(err)
			require.NoError(t, failed)
			var words string
			require.NoError(t, json.Unmarshal(text, &words))
			require.Equal(t, err.Error(), words)
		}
	})
}

// Only a client opens the cache, so only the members can report its evictions.
func TestMembersReportCacheOfClient(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 4 << 20 })
		member := c.Nodes[0]
		sessions, err := peercache.New(c.StartClient(), "sessions", peercache.Options[string]{TTL: time.Hour})
		require.NoError(t, err)
		require.ErrorIs(t, clustertest.Err(sessions.Get(ctx, "0")), peercache.ErrNotFound)
		require.Empty(t, member.Caches(), "a read alone must not create metrics")
		for i := range 1000 {
			require.NoError(t, sessions.Set(ctx, fmt.Sprint(i), clustertest.LargeValue(8000, 1)))
			time.Sleep(time.Millisecond)
		}
		require.Equal(t, []string{"sessions"}, member.Caches())
		full, ok := member.CacheStats("sessions")
		require.True(t, ok)
		require.Greater(t, full.Evictions, int64(500))
		require.Equal(t, full.Evictions, full.EarlyEvictions)
		require.Equal(t, full.Evictions, full.AgeAtEviction.Count)

		requireSameCounters := func() {
			t.Helper()
			require.Equal(t, []string{"sessions"}, member.Caches())
			s, _ := member.CacheStats("sessions")
			require.Equal(t, full.Evictions, s.Evictions)
			require.Equal(t, full.AgeAtEviction, s.AgeAtEviction)
			caches := member.Report(ctx, report.Options{}).Caches
			require.Len(t, caches, 1)
			require.Equal(t, full.Evictions, caches[0].Gone.Evicted)
			require.Positive(t, caches[0].Gone.EvictedAgeMs)
		}
		requireSameCounters()
		opened := clustertest.NewStore(t, member, "sessions")
		requireSameCounters()
		require.NoError(t, opened.Close())
		requireSameCounters()
		require.NoError(t, sessions.Clear(ctx))
		empty, _ := member.CacheStats("sessions")
		require.Zero(t, empty.Entries)
		requireSameCounters()
	})
}

func TestClosedCacheIsListedWhileItHasEntries(t *testing.T) {
	node := clustertest.StartNode(t, peercache.Config{})
	empty := clustertest.NewStore(t, node, "empty")
	used := clustertest.NewStore(t, node, "used")
	require.NoError(t, used.Set(t.Context(), "k", "v"))
	require.NoError(t, empty.Close())
	require.NoError(t, used.Close())
	require.Equal(t, []string{"used"}, node.Caches())
	_, ok := node.CacheStats("empty")
	require.False(t, ok)
}
