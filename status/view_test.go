package status

import (
	"context"
	"net/url"
	"regexp"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestKeysOmitReplicasAndTombstones(t *testing.T) {
	long.Medium(t)
	for _, model := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
				cfg.Consensus = consensus.New(consensus.Options{})
			})
			var cache *peercache.Cache[string]
			for _, node := range c.Nodes {
				var err error
				cache, err = peercache.New(node, "users", peercache.Options[string]{Consistency: model})
				require.NoError(t, err)
			}
			for i := range 10 {
				require.NoError(t, cache.Set(t.Context(), strconv.Itoa(i), "v"))
			}
			require.NoError(t, cache.Delete(t.Context(), "0", "1", "none"))
			require.NoError(t, cache.Touch(t.Context(), "2", time.Second))
			time.Sleep(2 * time.Second)
			html := request(Handler(c.Nodes[0], Options{}), "GET", "/").Body.String()
			require.Regexp(t, `(?s), 7 keys.*"Keys">7\n.*<h2>Shards`, html, model)
		})
	}
}

func TestMembersWithOneName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.Name = "host" })
		v := Handler(c.Nodes[0], Options{}).(*page).view(t.Context(), url.Values{"cache": {"c"}, "key": {"k"}})
		names := []string{v.Members[0].Name, v.Members[1].Name}
		require.NotEqual(t, names[0], names[1])
		require.Contains(t, names, v.NodeName)
		require.ElementsMatch(t, names, []string{v.Found.Holders[0].Name, v.Found.Holders[1].Name})
	})
}

func TestRatesSurviveAMissedQuery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		cache, err := peercache.New(c.Nodes[1], "users", peercache.Options[string]{})
		require.NoError(t, err)
		p := Handler(c.Nodes[0], Options{}).(*page)
		p.view(t.Context(), nil)
		for _, missed := range []bool{false, true, false} {
			for range 100 {
				_, _, err := cache.Lookup(t.Context(), "k")
				require.NoError(t, err)
			}
			time.Sleep(time.Second)
			if missed {
				c.Pause(1)
			}
			v := p.view(t.Context(), nil)
			if missed {
				c.Resume(1)
			}
			require.Equal(t, missed, v.Rows()[1].Absent != "")
			require.InDelta(t, 100, v.Rows()[1].Gets, 20)
			require.InDelta(t, 100, v.Caches[0].Gets, 20)
		}
	})
}

func TestPercentilesAreLabeled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		c.Network.DelayAll(time.Millisecond)
		cache, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{
			Load: func(_ context.Context, key string) (string, error) {
				time.Sleep(20 * time.Millisecond)
				return key, nil
			},
		})
		require.NoError(t, err)
		for i := range 30 {
			_, err := cache.Get(t.Context(), strconv.Itoa(i))
			require.NoError(t, err)
			_, _, err = cache.Lookup(t.Context(), "missing-"+strconv.Itoa(i)) // A load has no RTT.
			require.NoError(t, err)
		}
		html := request(Handler(c.Nodes[0], Options{}), "GET", "/").Body.String()
		tags := regexp.MustCompile(`<[^>]*>`)
		for _, column := range []string{"RTT", "Load time"} {
			cell := regexp.MustCompile(`<td data-l="` + column + `".*`).FindString(html)
			require.Regexp(t, `^p50 [\d.]+ ms p99 [\d.]+ ms$`, tags.ReplaceAllString(cell, ""), column)
		}
	})
}
