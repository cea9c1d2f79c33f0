package status

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// request sends a request to the handler and returns the recorded response.
// head holds alternating header names and values.
func request(page http.Handler, method, url string, head ...string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(method, url, nil)
	for i := 0; i < len(head); i += 2 {
		r.Header.Set(head[i], head[i+1])
	}
	w := httptest.NewRecorder()
	page.ServeHTTP(w, r)
	return w
}

func TestSize(t *testing.T) {
	size := 0
	for _, name := range []string{"page.html", "page.css", "page.js", "icon.svg"} {
		text, err := files.ReadFile(name)
		require.NoError(t, err)
		size += len(text)
	}
	require.Less(t, size, 60_000)
}

// The page shows the local share, lease waits, and the members that set
// DisableNearLeases.
func TestPageShowsNearCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		writer, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{DisableNearLeases: true})
		require.NoError(t, err)
		holder, err := peercache.New(c.Nodes[1], "users", peercache.Options[string]{})
		require.NoError(t, err)
		key := "k"
		for c.Nodes[0].Owners("users", key)[0].Name != "node-0" {
			key += "k"
		}
		require.NoError(t, writer.Set(t.Context(), key, "v"))
		time.Sleep(time.Minute)
		for range 10 {
			_, err := holder.Get(t.Context(), key)
			require.NoError(t, err)
		}
		c.Pause(1)
		require.NoError(t, writer.Set(t.Context(), key, "v"))
		c.Resume(1)
		time.Sleep(10 * time.Second)

		text := request(Handler(c.Nodes[0], Options{}), "GET", "/", "Accept", "text/html").Body.String()
		for _, part := range []string{
			`"Local share">90.0 %`, ">1 lease wait<", `<li class="delayed">`, "DisableNearLeases true on node-0",
		} {
			require.True(t, strings.Contains(text, part), part)
		}
	})
}

func TestPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		users, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, users.Set(t.Context(), "<b>42</b>", "v"))
		page := Handler(c.Nodes[1], Options{})
		w := request(page, "GET", "/any/path?cache=users&key=%3Cb%3E42%3C/b%3E", "Accept", "text/html")
		require.Equal(t, http.StatusOK, w.Code)
		text := w.Body.String()
		wantParts := []string{
			"<b>OK</b> 3 members", "node-0", "node-1",
			"node-2", "&lt;b&gt;42&lt;/b&gt;", "All responding members have the same version.",
		}
		for _, part := range wantParts {
			require.True(t, strings.Contains(text, part), part)
		}
		require.False(t, strings.Contains(text, "<b>42</b>"))

		// The page must not use anything that its Content-Security-Policy
		// blocks.
		require.Contains(t, w.Header().Get("Content-Security-Policy"), "default-src 'self'")
		require.Empty(
			t,
			regexp.MustCompile(`(?i)<style|<script>|\sstyle=|\son[a-z]+=|javascript:|https?://`).FindString(text),
		)

		for _, file := range regexp.MustCompile(`"(\?file=[^"]+)"`).FindAllStringSubmatch(text, -1) {
			w := request(page, "GET", "/any/path"+strings.ReplaceAll(file[1], "&amp;", "&"))
			require.NotEmpty(t, w.Body.String(), file)
			require.Contains(t, w.Header().Get("Cache-Control"), "immutable")
		}
		w = request(page, "POST", "/")
		require.Equal(t, http.StatusMethodNotAllowed, w.Code)
		require.Equal(t, "GET, HEAD", w.Header().Get("Allow"))
	})
}

func TestJSON(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		users, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, users.Set(t.Context(), "42", "v"))
		page := Handler(c.Nodes[1], Options{})
		w := request(page, "GET", "/", "Accept", "application/json")
		require.Equal(t, "application/json", w.Header().Get("Content-Type"))
		var cluster report.Cluster
		require.NoError(t, json.Unmarshal(w.Body.Bytes(), &cluster))
		require.Len(t, cluster.Members, 3)
		require.Len(t, cluster.Shards, ring.Shards)
		require.Empty(t, cluster.Problems)
		w = request(page, "GET", "/?json&cache=users&key=42")
		var holders []report.Holder
		require.NoError(t, json.Unmarshal(w.Body.Bytes(), &holders))
		require.Len(t, holders, 2)
		require.Equal(t, report.Value, holders[0].State)
		require.Equal(t, holders[0].Version, holders[1].Version)
	})
}

// TestQueriesAreSharedAndOnDemand checks that members are queried once per
// second regardless of the number of clients, and not at all without clients.
func TestQueriesAreSharedAndOnDemand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		p := Handler(c.Nodes[0], Options{}).(*page)
		ctx, cancel := context.WithCancel(t.Context())
		first := p.sample(ctx).now
		for range 100 {
			require.Same(t, first, p.sample(ctx).now)
		}
		time.Sleep(refreshInterval)
		require.NotSame(t, first, p.sample(ctx).now)
		for range 3 {
			go p.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "GET", "/?live", nil))
		}
		time.Sleep(10 * time.Second)
		cancel()
		synctest.Wait()
		at := p.sampledAt
		require.Less(t, time.Since(at), 2*refreshInterval)
		time.Sleep(time.Minute)
		require.Equal(t, at, p.sampledAt)
	})
}

// TestShutdownEndsStreams checks that an open event stream does not block
// Server.Shutdown, which waits for active requests.
func TestShutdownEndsStreams(t *testing.T) {
	long.Medium(t)
	node, err := peercache.Start(t.Context(), peercache.Config{})
	require.NoError(t, err)
	defer node.Close()
	server := &http.Server{Handler: Handler(node, Options{})}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go server.Serve(ln)
	reply, err := http.Get("http://" + ln.Addr().String() + "/?live")
	require.NoError(t, err)
	defer reply.Body.Close()
	defer http.DefaultClient.CloseIdleConnections()
	lines := bufio.NewReader(reply.Body)
	for line := ""; line != "event: done\n"; {
		line, err = lines.ReadString('\n')
		require.NoError(t, err)
	}
	require.NoError(t, server.Shutdown(t.Context()))
	_, err = io.Copy(io.Discard, lines)
	require.NoError(t, err)
}

func TestVar(t *testing.T) {
	node, err := peercache.Start(t.Context(), peercache.Config{Name: "a"})
	require.NoError(t, err)
	defer node.Close()
	users, err := peercache.New(node, "users", peercache.Options[string]{})
	require.NoError(t, err)
	require.NoError(t, users.Set(t.Context(), "42", "v"))
	var vars struct {
		Node   struct{ State string }
		Caches map[string]struct{ Sets int }
	}
	require.NoError(t, json.Unmarshal([]byte(Var(node).String()), &vars))
	require.Equal(t, "active", vars.Node.State)
	require.Equal(t, 1, vars.Caches["users"].Sets)
}
