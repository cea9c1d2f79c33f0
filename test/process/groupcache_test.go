package process

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	original "github.com/golang/groupcache"
	pb "github.com/golang/groupcache/groupcachepb"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/peercache/peercache/groupcache"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// Environment variables for child processes. childKind is "old" or "new".
// childAddrs is the child's own address followed by the addresses of its peers.
const (
	childKind  = "GROUPCACHE_TEST_CHILD"
	childAddrs = "GROUPCACHE_TEST_ADDRS"
)

// TestGroupcacheProcess is not a real test. It is the child process of the other
// tests in this file.
func TestGroupcacheProcess(t *testing.T) {
	switch os.Getenv(childKind) {
	case "old":
		runOldChild()
	case "new":
		runNewChild()
	default:
		t.Skip("runs only as a child process")
	}
	os.Exit(0) // Skip the leak check, because the server is still running.
}

// maxExtraLoads is the number of duplicate loads tolerated in tests with real
// processes. On a busy machine, an owner that is not scheduled for 250 ms is
// considered unresponsive. Tests in virtual time tolerate no duplicates.
const maxExtraLoads = 3

// failingKey is a key whose load always fails.
const failingKey = "nosuchthing"

var errFailing = errors.New("key not found at origin")

// origin loads key in a child process. It prints one line per load, which the
// parent process counts.
func origin(key string) (string, error) {
	fmt.Printf("load %q\n", key)
	if key == failingKey {
		return "", errFailing
	}
	return "ECHO:" + key, nil
}

func childURLs() (self string, all []string) {
	addrs := strings.Fields(os.Getenv(childAddrs))
	for _, addr := range addrs[1:] {
		all = append(all, "http://"+addr)
	}
	return "http://" + addrs[0], all
}

// serveChild serves http.DefaultServeMux, with a /get handler that calls get,
// until standard input is closed.
func serveChild(self string, get func(ctx context.Context, key string) (string, error)) {
	http.HandleFunc("/get", func(w http.ResponseWriter, r *http.Request) {
		value, err := get(r.Context(), r.URL.Query().Get("key"))
		if err != nil {
			http.Error(w, err.Error(), http.StatusTeapot)
			return
		}
		io.WriteString(w, value)
	})
	go func() {
		fmt.Println("ended:", http.ListenAndServe(strings.TrimPrefix(self, "http://"), nil))
		os.Exit(1)
	}()
	io.Copy(io.Discard, os.Stdin)
}

// runOldChild is the main function of a child that uses golang/groupcache.
// runNewChild is the same program using peercache/groupcache.
func runOldChild() {
	self, all := childURLs()
	pool := original.NewHTTPPool(self)
	pool.Set(all...)
	group := original.NewGroup(
		"things",
		8<<20,
		original.GetterFunc(func(_ context.Context, key string, dest original.Sink) error {
			value, err := origin(key)
			if err != nil {
				return err
			}
			return dest.SetString(value)
		}),
	)
	serveChild(self, func(ctx context.Context, key string) (value string, err error) {
		err = group.Get(ctx, key, original.StringSink(&value))
		return value, err
	})
}

func runNewChild() {
	self, all := childURLs()
	pool := groupcache.NewHTTPPool(self)
	pool.Set(all...)
	group := groupcache.NewGroup(
		"things",
		8<<20,
		groupcache.GetterFunc(func(_ context.Context, key string, dest groupcache.Sink) error {
			value, err := origin(key)
			if err != nil {
				return err
			}
			return dest.SetString(value)
		}),
	)
	http.HandleFunc("/members", func(w http.ResponseWriter, _ *http.Request) {
		canceled, cancel := context.WithCancel(context.Background())
		cancel()
		n := group.Node()
		fmt.Fprintf(w, "%d %v %x", len(n.Members()), n.WaitReady(canceled) == nil, n.Stats().TableDigest)
	})
	serveChild(self, func(ctx context.Context, key string) (value string, err error) {
		err = group.Get(ctx, key, groupcache.StringSink(&value))
		return value, err
	})
}

// A child is the test's handle on a child process.
type child struct {
	t     *testing.T
	addr  string
	cmd   *exec.Cmd
	stdin io.Closer
	loads chan string
	ended chan struct{}
}

// startChild starts a child process and waits until it accepts connections.
func startChild(t *testing.T, kind, addr string, all []string) *child {
	t.Helper()
	self, err := os.Executable()
	require.NoError(t, err)
	cmd := exec.Command(self, "-test.run=^TestGroupcacheProcess$")
	c := &child{t: t, addr: addr, cmd: cmd, loads: make(chan string, 10_000), ended: make(chan struct{})}
	c.cmd.Env = append(os.Environ(), childKind+"="+kind, childAddrs+"="+addr+" "+strings.Join(all, " "))
	c.cmd.Stderr = os.Stderr
	c.stdin, err = c.cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := c.cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, c.cmd.Start())
	t.Cleanup(c.kill)
	go func() {
		defer close(c.ended)
		for lines := bufio.NewScanner(stdout); lines.Scan(); {
			if key, ok := strings.CutPrefix(lines.Text(), "load "); ok {
				c.loads <- key
			}
		}
	}()
	c.await("child accepts connections", func() bool {
		conn, err := net.Dial("tcp", addr)
		if err == nil {
			conn.Close()
		}
		return err == nil
	})
	return c
}

// kill sends SIGKILL to the child and waits for it to exit.
func (c *child) kill() {
	c.stdin.Close()
	c.cmd.Process.Kill()
	<-c.ended
	c.cmd.Wait()
}

func (c *child) await(what string, cond func() bool) {
	c.t.Helper()
	for start := time.Now(); !cond(); time.Sleep(20 * time.Millisecond) {
		require.Less(c.t, time.Since(start), time.Minute, "timed out waiting for: "+what)
	}
}

func (c *child) fetch(path string) (status int, header http.Header, body string) {
	c.t.Helper()
	transport := &http.Transport{DisableKeepAlives: true}
	request, err := http.NewRequest(http.MethodGet, "http://"+c.addr+path, nil)
	require.NoError(c.t, err)
	response, err := transport.RoundTrip(request)
	require.NoError(c.t, err)
	defer response.Body.Close()
	b, err := io.ReadAll(response.Body)
	require.NoError(c.t, err)
	return response.StatusCode, response.Header, string(b)
}

func (c *child) mustGet(key string) {
	c.t.Helper()
	status, _, body := c.fetch("/get?key=" + url.QueryEscape(key))
	require.Equal(c.t, http.StatusOK, status, "%q: %s", key, body)
	require.Equal(c.t, "ECHO:"+key, body)
}

// waitChildrenConverged waits until the children are ready, are the only
// members of the cluster, and have the same routing table.
func waitChildrenConverged(children ...*child) {
	children[0].t.Helper()
	children[0].await("children converged", func() bool {
		_, _, first := children[0].fetch("/members")
		for _, c := range children[1:] {
			if _, _, other := c.fetch("/members"); other != first {
				return false
			}
		}
		return strings.HasPrefix(first, fmt.Sprint(len(children), " true "))
	})
}

// loadCount returns the total number of getter calls in the given children.
func loadCount(children ...*child) (n int) {
	for _, c := range children {
		n += len(c.loads)
	}
	return n
}

var mixedKeys = []string{
	"plain",
	"",
	"a b",
	"a+b",
	"a%20b",
	"%",
	"100%",
	"a/b",
	"/",
	"a//b",
	"?",
	"a?b=c&d",
	"#",
	"\xff",
	"\xff\xfe/\x80",
	"ä",
	"日本語",
	";",
	"~",
	" ",
}

// In a fleet of two old and two new processes, every process returns the right
// value for each key that the legacy protocol can carry, and the new processes
// load each key only once.
func TestGroupcacheMixedFleet(t *testing.T) {
	long.Process(t)
	addrs := loopback.Addrs(t, 4)
	var all []*child
	for i, kind := range []string{"old", "old", "new", "new"} {
		all = append(all, startChild(t, kind, addrs[i], addrs))
	}
	old := all[:2]
	fresh := all[2:]
	waitChildrenConverged(fresh...)
	for round := range 3 {
		for _, key := range mixedKeys {
			for _, c := range fresh {
				c.mustGet(key)
			}
			for _, c := range old {
				status, _, body := c.fetch("/get?key=" + url.QueryEscape(key))
				require.Equal(t, http.StatusOK, status, "%q: %s", key, body)
				// The golang/groupcache server decodes a space as a plus sign.
				// See the documentation of peercache/groupcache.
				if strings.Contains(key, " ") && body == "ECHO:"+strings.ReplaceAll(key, " ", "+") {
					continue
				}
				require.Equal(t, "ECHO:"+key, body, "round %d", round)
			}
		}
	}
	all[0].await("all loads reported", func() bool { return loadCount(fresh...) >= len(mixedKeys) })
	loaded := make(map[string]bool)
	twice := 0
	for _, c := range fresh {
		for range loadCount(c) {
			key := <-c.loads
			if loaded[key] {
				twice++
			}
			loaded[key] = true
		}
	}
	require.LessOrEqual(t, twice, maxExtraLoads)

	// Old and new processes give the same responses to legacy requests.
	for _, c := range all {
		status, header, body := c.fetch("/_groupcache/things/plain")
		require.Equal(t, http.StatusOK, status)
		require.Equal(t, "application/x-protobuf", header.Get("Content-Type"))
		var m pb.GetResponse
		require.NoError(t, proto.Unmarshal([]byte(body), protoadapt.MessageV2Of(&m)))
		require.Equal(t, "ECHO:plain", string(m.Value))
		for path, want := range map[string]string{
			"/_groupcache/things":                               "400 bad request\n",
			"/_groupcache/none/k":                               "404 no such group: none\n",
			"/_groupcache/v1/connect":                           "404 no such group: v1\n",
			"/_groupcache/things/" + url.PathEscape(failingKey): "500 key not found at origin\n",
		} {
			status, header, body := c.fetch(path)
			require.Equal(t, want, fmt.Sprint(status, " ", body), path)
			require.Equal(t, "text/plain; charset=utf-8", header.Get("Content-Type"))
		}
		status, _, body = c.fetch("/get?key=" + url.QueryEscape(failingKey))
		require.Equal(t, http.StatusTeapot, status)
		require.Equal(t, errFailing.Error()+"\n", body, "Get should return the getter's error")
	}

	// Replace the remaining old processes with new ones.
	for i := range old {
		old[i].kill()
		all[i] = startChild(t, "new", addrs[i], addrs)
		waitChildrenConverged(append(slices.Clone(fresh), all[:i+1]...)...)
	}
	for _, c := range all {
		for _, key := range mixedKeys {
			c.mustGet(key)
		}
	}
	require.LessOrEqual(
		t,
		loadCount(all[:2]...),
		maxExtraLoads,
		"replaced processes should receive their keys by shard transfer",
	)
}

// No key is reloaded after one of three real processes is killed.
func TestGroupcacheKillOne(t *testing.T) {
	long.Process(t)
	addrs := loopback.Addrs(t, 3)
	var all []*child
	for _, addr := range addrs {
		all = append(all, startChild(t, "new", addr, addrs))
	}
	waitChildrenConverged(all...)
	const keys = 200
	for i := range keys {
		all[i%3].mustGet(fmt.Sprint(i))
	}
	all[0].await("all keys loaded", func() bool { return loadCount(all...) >= keys })
	time.Sleep(300 * time.Millisecond) // replicating a load takes at most 100 ms
	all[1].kill()
	for i := range keys {
		all[0].mustGet(fmt.Sprint(i))
		all[2].mustGet(fmt.Sprint(i))
	}
	waitChildrenConverged(all[0], all[2])
	require.LessOrEqual(t, loadCount(all...), keys+maxExtraLoads)
}

// TestGroupcacheHTTPPool mirrors TestHTTPPool in golang/groupcache. A
// process that is not in the peer list can call Get immediately, and only the
// peers run the getter.
func TestGroupcacheHTTPPool(t *testing.T) {
	long.Process(t)
	addrs := loopback.Addrs(t, 4)
	var all []*child
	for _, addr := range addrs {
		all = append(all, startChild(t, "new", addr, addrs))
	}
	client := startChild(t, "new", loopback.Addr(t), addrs)
	for i := range 100 {
		client.mustGet(fmt.Sprint(i))
	}
	require.LessOrEqual(t, loadCount(client), maxExtraLoads)
	client.await("peers loaded all keys", func() bool { return loadCount(all...) >= 100 })
}
