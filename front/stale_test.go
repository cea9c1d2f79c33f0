package front_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// startOutage starts read-through servers whose loader always fails. The key "k"
// has the stale value "7".
func startOutage(t *testing.T) *peercachetest.Cluster {
	c := peercachetest.NewCluster(t, 3)
	servers := startFronts(t, c, func(s *front.Server) {
		cache, err := peercache.New(s.Cache.Node(), "outage", peercache.Options[front.Item]{
			Codec: front.Codec{}, TTL: time.Second, StaleIfError: time.Hour,
			Load: func(context.Context, string) (front.Item, error) { return front.Item{}, errors.New("down") },
		})
		require.NoError(t, err)
		s.Cache = cache
		s.ReadThrough = true
	})
	require.NoError(t, servers[0].Cache.Set(t.Context(), "k", front.Item{Value: []byte("7")}))
	time.Sleep(2 * time.Second)
	return c
}

// httpRequest sends a request to the server on member i, and returns the response
// and its body. header holds alternating names and values.
func httpRequest(
	t *testing.T, c *peercachetest.Cluster, i int, method, path, body string, header ...string,
) (status int, head http.Header, text string) {
	req, err := http.NewRequestWithContext(t.Context(), method, "http://"+c.Host(i)+":"+port+path,
		strings.NewReader(body))
	require.NoError(t, err)
	for k := 0; k < len(header); k += 2 {
		req.Header.Set(header[k], header[k+1])
	}
	transport := &http.Transport{DialContext: c.Network.Host("192.168.0.1").DialContext, DisableKeepAlives: true}
	res, err := transport.RoundTrip(req)
	require.NoError(t, err)
	defer res.Body.Close()
	b, err := io.ReadAll(res.Body)
	require.NoError(t, err)
	return res.StatusCode, res.Header, string(b)
}

func TestReadThroughCommandsReturnFallback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startOutage(t)
		for i := range c.Nodes {
			for _, step := range [][2]string{
				{"get k", "VALUE k 0 1|7|END"},
				{"get k k", "VALUE k 0 1|7|VALUE k 0 1|7|END"},
				{"gets k", "VALUE k 0 1 0|7|END"},
				{"mg k v", "VA 1|7"},
				{"mg k v c", "VA 1 c0|7"},
				{"mg k v t", "VA 1 t1|7"},
				{"mg k v R30", "VA 1|7"},
				{"mg k v T30", "VA 1|7"},
				{"GET k", "$1|7"},
				{"GET k\r\nGET k", "$1|7|$1|7"},
				{"MGET k", "*1|$1|7"},
				{"EXISTS k", ":1"},
				{"STRLEN k", ":1"},
				{"DBSIZE", ":0"}, // None of the commands has made the value fresh.
			} {
				requireReply(t, dial(t, c, i), step[1], "%s", step[0])
			}
			status, head, body := httpRequest(t, c, i, "GET", "/v1/keys/k", "")
			require.Equal(t, http.StatusOK, status)
			require.Equal(t, "7", body)
			require.Empty(t, head.Get("ETag"))
			require.Equal(t, "no-cache, max-age=0", head.Get("Cache-Control"))
		}
	})
}

func TestOtherCommandsTreatFallbackAsAbsent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startOutage(t)
		for i := range c.Nodes {
			for _, step := range [][2]string{
				{"incr k 1", "NOT_FOUND"},
				{"touch k 60", "NOT_FOUND"},
				{"gat 60 k", "END"},
				{"append k 0 0 1\r\nx", "NOT_STORED"},
				{"replace k 0 0 1\r\nx", "NOT_STORED"},
				{"cas k 0 0 1 0\r\nx", "NOT_FOUND"},
				{"ma k", "NF"},
				{"TTL k", ":-2"},
				{"EXPIRE k 60", ":0"},
				{"PERSIST k", ":0"},
				{"SET k x XX", "$-1"},
				{"KEYS *", "*0"},
			} {
				requireReply(t, dial(t, c, i), step[1], "%s", step[0])
			}
			status, _, _ := httpRequest(t, c, i, "PUT", "/v1/keys/k", "x", "If-Match", "*")
			require.Equal(t, http.StatusPreconditionFailed, status)
		}
		requireReply(t, dial(t, c, 0), ":1", "INCR k")
	})
}

// A delete removes the fallback, although the command finds no item.
func TestDeleteCommandsRemoveFallback(t *testing.T) {
	long.Medium(t)
	for _, step := range [][2]string{
		{"delete k", "NOT_FOUND"}, {"md k", "NF"}, {"md k I", "NF"}, {"DEL k", ":0"}, {"GETDEL k", "$-1"},
		{"set k 0 -1 1\r\nx", "STORED"}, {"ms k 1 T-1\r\nx", "HD"},
	} {
		t.Run(step[0], func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startOutage(t)
				requireReply(t, dial(t, c, 0), step[1], "%s", step[0])
				reply, err := dial(t, c, 1).roundTrip(1, "get k")
				require.NoError(t, err)
				require.Contains(t, reply, "SERVER_ERROR")
			})
		})
	}
}

func TestModifyingCommandsKeepTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		cache := startFronts(t, c)[0].Cache
		for _, step := range [][2]string{
			{"incr k 1", "8"},
			{"append k 0 0 1\r\nx", "STORED"},
			{"prepend k 0 0 1\r\nx", "STORED"},
			{"touch k 60", "TOUCHED"},
			{"gat 60 k", "VALUE k 0 1|7|END"},
			{"ma k", "HD"},
			{"mg k T60", "HD"},
			{"md k I", "HD"},
			{"INCR k", ":8"},
			{"APPEND k x", ":2"},
			{"EXPIRE k 60", ":1"},
			{"PERSIST k", ":1"},
			{"GETEX k EX 60", "$1|7"},
		} {
			item := front.Item{Value: []byte("7")}
			require.NoError(t, cache.Set(ctx, "k", item, peercache.WithTags("t"), peercache.WithTTL(time.Hour)))
			requireReply(t, dial(t, c, 1), step[1], "%s", step[0])
			requireReply(t, dial(t, c, 2), ":1", "EXISTS k")
			require.NoError(t, cache.DeleteTag(ctx, "t"))
			_, ok, err := cache.Lookup(ctx, "k")
			require.NoError(t, err)
			require.False(t, ok, step[0])
		}
	})
}

// Deleting a missing key writes to the cache, which must succeed for both kinds
// of consistency.
func TestDeleteCommandsOnMissingKey(t *testing.T) {
	long.Medium(t)
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
			startFronts(t, c, func(s *front.Server) {
				var err error
				s.Cache, err = peercache.New(s.Cache.Node(), "other",
					peercache.Options[front.Item]{Codec: front.Codec{}, Consistency: consistency})
				require.NoError(t, err)
			})
			require.NoError(t, c.Nodes[0].WaitReady(t.Context()))
			requireReply(t, dial(t, c, 0), "NF|NF|STORED", "md k\r\nmd k\r\nadd k 0 0 1\r\nx")
			requireReply(t, dial(t, c, 1), "$1|x|$-1", "GETDEL k\r\nGETDEL k")
		})
	}
}
