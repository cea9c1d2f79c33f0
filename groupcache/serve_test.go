package groupcache

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	original "github.com/golang/groupcache"
	pb "github.com/golang/groupcache/groupcachepb"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

func request(path string) *http.Request { return httptest.NewRequest(http.MethodGet, path, nil) }

func decode(t testing.TB, body []byte) string {
	t.Helper()
	var m pb.GetResponse
	require.NoError(t, proto.Unmarshal(body, protoadapt.MessageV2Of(&m)))
	return string(m.Value)
}

// escapedKeys are keys that exercise URL escaping and path cleaning.
var escapedKeys = []string{
	"plain",
	"",
	" ",
	"a b",
	"a+b",
	"a%20b",
	"%",
	"%%",
	"100%",
	"a/b",
	"/",
	"//",
	"a//b",
	"/a/",
	"?",
	"a?b=c&d",
	"#",
	"a#b",
	";",
	"=",
	"\xff",
	"\xff\xfe/\x80",
	"\x00",
	"line\nline",
	"ä",
	"日本語",
	"a\\b",
	"\"",
	"'",
	"<>",
	"..",
	".",
	"a/../b",
	"~",
	"*",
	":",
	"@",
}

// Legacy protocol requests get the same responses as from golang/groupcache.
func TestLegacyProtocol(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		origin := new(echo)
		g := r.newGroup("g", 1<<20, origin, GroupOptions{})
		slash := r.newGroup("a/b c", 1<<20, origin, GroupOptions{})
		p := r.newPool("http://10.0.0.1:8000", nil)
		serve := func(path string) *httptest.ResponseRecorder {
			w := httptest.NewRecorder()
			p.ServeHTTP(w, request(path))
			return w
		}
		w := serve("/_groupcache/g/k")
		require.Equal(t, 200, w.Code)
		require.Equal(t, "application/x-protobuf", w.Header().Get("Content-Type"))
		require.Equal(t, "\x0a\x06ECHO:k", w.Body.String())
		require.EqualValues(t, 1, g.Stats.ServerRequests.Get())
		require.EqualValues(t, 1, g.Stats.Gets.Get())

		statuses := map[string]int{
			"/_groupcache/":           400,
			"/_groupcache/g":          400,
			"/_groupcache/none/k":     404,
			"/_groupcache/v1/connect": 404,
		}
		for path, status := range statuses {
			require.Equal(t, status, serve(path).Code, path)
		}
		require.Equal(t, "bad request\n", serve("/_groupcache/g").Body.String())
		require.Equal(t, "no such group: none\n", serve("/_groupcache/none/k").Body.String())
		mine := fmt.Errorf("getter failed")
		origin.fail.Store(&mine)
		w = serve("/_groupcache/g/fails")
		require.Equal(t, 500, w.Code)
		require.Equal(t, "getter failed\n", w.Body.String())
		origin.fail.Store(nil)

		for _, key := range escapedKeys {
			for _, group := range []*Group{g, slash} {
				w := serve("/_groupcache/" + url.QueryEscape(group.Name()) + "/" + url.QueryEscape(key))
				require.Equal(t, 200, w.Code, "%q", key)
				require.Equal(t, "ECHO:"+key, decode(t, w.Body.Bytes()))
			}
		}
		require.Equal(
			t,
			"ECHO:a/b",
			decode(t, serve("/_groupcache/g/a/b").Body.Bytes()),
			"an unescaped slash should be part of the key",
		)

		upgrade := request("/_groupcache/v1/connect")
		upgrade.Header.Set("Upgrade", "peercache/1")
		w = httptest.NewRecorder()
		p.ServeHTTP(w, upgrade)
		require.Equal(t, 404, w.Code, "upgrades should fail on a non-member")
		other := request("/_groupcache/g/k")
		other.Header.Set("Upgrade", "h2c") // as sent by curl --http2
		w = httptest.NewRecorder()
		p.ServeHTTP(w, other)
		require.Equal(t, 200, w.Code)
	})
}

// With a Secret, the pool neither serves nor sends unauthenticated legacy
// requests unless AllowOld is set.
func TestLegacyProtocolWithSecret(t *testing.T) {
	for _, allow := range []bool{false, true} {
		for _, secret := range []string{"", "cluster secret"} {
			t.Run(fmt.Sprintf("allow %v secret %q", allow, secret), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					p := newProcess(t, peercachetest.NewNetwork(), urlOf(addrOf(0)), nil)
					p.pool.Configure(func(c *peercache.Config) { c.Secret = secret })
					p.pool.AllowOld = allow
					p.pool.Transport = legacyTransport(t)
					p.serve(p.pool)
					p.pool.Set(urls(1)...)
					p.mustGet("k")
					open := secret == "" || allow
					statuses := map[string]int{
						"things/k": 200, "things/cold": 200, "none/k": 404, "": 400, "things": 400,
					}
					for path, status := range statuses {
						w := httptest.NewRecorder()
						p.pool.ServeHTTP(w, request("/_groupcache/"+path))
						if open {
							require.Equal(t, status, w.Code, path)
							continue
						}
						require.Equal(t, http.StatusForbidden, w.Code, path)
						require.Contains(t, w.Body.String(), "HTTPPool.AllowOld")
						require.NotContains(t, w.Body.String(), "ECHO")
					}
					require.EqualValues(
						t,
						map[bool]int{true: 2, false: 1}[open],
						loads(p),
						"rejected requests should not trigger loads",
					)
					require.EqualValues(t, map[bool]int{true: 2, false: 0}[open], p.group.Stats.ServerRequests.Get())

					p.pool.Set(urlOf(addrOf(1)))
					value, err := p.get("asked for")
					require.NoError(t, err)
					require.Equal(t, map[bool]string{true: addrOf(1), false: "ECHO:asked for"}[open], value)
					require.Zero(t, p.group.Stats.PeerErrors.Get())
					getter, ok := p.pool.PickPeer("k")
					require.True(t, ok)
					group := groupName
					key := "k"
					err = getter.Get(t.Context(), &pb.GetRequest{Group: &group, Key: &key}, new(pb.GetResponse))
					if open {
						require.NoError(t, err)
					} else {
						require.ErrorContains(t, err, "HTTPPool.AllowOld")
					}
				})
			})
		}
	}
}

// Members and clients that share a Secret form a cluster.
func TestClusterWithASecret(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var all []*process
		for i := range 2 {
			p := newProcess(t, nw, urlOf(addrOf(i)), nil)
			p.pool.Configure(func(c *peercache.Config) { c.Secret = "cluster secret" })
			p.pool.Set(urls(2)...)
			all = append(all, p.serve(p.pool))
		}
		client := newProcess(t, nw, "client", nil)
		client.pool.Configure(func(c *peercache.Config) { c.Secret = "cluster secret" })
		client.pool.Set(urls(2)...)
		waitConverged(t, all...)
		// The client retries discovery if the peers were not members yet.
		time.Sleep(time.Second)
		for i := range 20 {
			client.mustGet(fmt.Sprint(i))
		}
		require.Zero(t, loads(client))
		require.EqualValues(t, 20, loads(all...))
	})
}

var originalUsed bool

// The real golang/groupcache client, running in the test process, can fetch
// keys from a cluster of three new processes.
func TestOriginalAsClient(t *testing.T) {
	if originalUsed {
		t.Skip("golang/groupcache allows only one pool per process")
	}
	originalUsed = true
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		all := make([]*process, 3)
		for i := range all {
			all[i] = startProcess(t, nw, i, urls(3)...)
		}
		waitConverged(t, all...)
		old := original.NewHTTPPoolOpts("http://old:1", nil)
		transport := &http.Transport{DialContext: nw.DialContext, DisableKeepAlives: true}
		old.Transport = func(context.Context) http.RoundTripper { return transport }
		old.Set(urls(3)...)
		group := original.NewGroup(
			groupName,
			0,
			original.GetterFunc(func(_ context.Context, key string, dest original.Sink) error {
				return fmt.Errorf("old process fell back to loading %q locally", key)
			}),
		)
		for _, key := range escapedKeys {
			var s string
			err := group.Get(t.Context(), key, original.StringSink(&s))
			if key == "." || key == ".." {
				// A ServeMux redirects these keys and the golang/groupcache
				// client does not follow redirects, so they fail with its own
				// server too.
				require.Error(t, err)
				continue
			}
			require.NoError(t, err, "%q", key)
			require.Equal(t, "ECHO:"+key, s)
		}
		require.EqualValues(t, len(escapedKeys)-2, loads(all...))
		var served int64
		for _, p := range all {
			served += p.group.Stats.ServerRequests.Get()
			for _, key := range escapedKeys[1:] {
				p.mustGet(key)
			}
		}
		require.GreaterOrEqual(t, served, int64(len(escapedKeys)-2))
	})
}

// PickPeer spreads keys over the peers on a hash ring, and its getters fetch
// values over the legacy protocol.
func TestPickPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		peers := urls(3)
		p := startProcess(t, nw, 0, peers...)
		other := startProcess(t, nw, 1, peers...)
		startProcess(t, nw, 2, peers...)
		p.pool.Transport = func(context.Context) http.RoundTripper {
			return &http.Transport{DialContext: nw.DialContext, DisableKeepAlives: true}
		}
		p.pool.Set(peers...)
		mine := 0
		for i := range 100 {
			key := fmt.Sprint(i)
			peer, ok := p.pool.PickPeer(key)
			if !ok {
				mine++
				continue
			}
			var out pb.GetResponse
			name := groupName
			require.NoError(t, peer.Get(t.Context(), &pb.GetRequest{Group: &name, Key: &key}, &out))
			require.Equal(t, "ECHO:"+key, string(out.Value))
			name = "none"
			require.ErrorContains(
				t,
				peer.Get(t.Context(), &pb.GetRequest{Group: &name, Key: &key}, &out),
				"404 Not Found",
			)
		}
		require.True(t, mine > 5 && mine < 70, mine)
		require.Positive(t, other.group.Stats.ServerRequests.Get())
		p.pool.Set()
		_, ok := p.pool.PickPeer("k")
		require.False(t, ok)
	})
}

func TestPoolWithoutSecretWarns(t *testing.T) {
	for i, cfg := range []peercache.Config{{}, {Insecure: true}, {Secret: "of the whole cluster"}} {
		var logs bytes.Buffer
		synctest.Test(t, func(t *testing.T) {
			p := newProcess(t, peercachetest.NewNetwork(), urlOf(addrOf(0)), nil)
			p.pool.Configure(func(c *peercache.Config) {
				c.Insecure = cfg.Insecure
				c.Secret = cfg.Secret
				c.Logger = slog.New(slog.NewTextHandler(&logs, nil))
			})
			p.pool.Set(urls(1)...)
			require.NoError(t, p.pool.Err())
		})
		require.Equal(t, i == 0, strings.Contains(logs.String(), "peer port is unauthenticated"), i)
	}
}
