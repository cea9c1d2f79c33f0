package groupcache

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// startCluster starts n processes and waits until they have converged.
func startCluster(t *testing.T, n int) (*peercachetest.Network, []*process) {
	t.Helper()
	nw := peercachetest.NewNetwork()
	all := make([]*process, n)
	for i := range all {
		all[i] = startProcess(t, nw, i, urls(n)...)
	}
	waitConverged(t, all...)
	return nw, all
}

// The effects of Set and Remove are immediately visible in every process.
func TestSetAndRemove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		_, all := startCluster(t, 3)
		expect := func(key, want string) {
			t.Helper()
			for _, p := range all {
				got, err := p.get(key)
				require.NoError(t, err)
				require.Equal(t, want, got)
			}
		}
		for i := range 30 {
			key := fmt.Sprint(i)
			expect(key, "ECHO:"+key)
			value := []byte("new")
			require.NoError(t, all[i%3].group.Set(ctx, key, value))
			value[0] = 'X'
			expect(key, "new")
			require.NoError(t, all[(i+1)%3].group.Remove(ctx, key))
			expect(key, "ECHO:"+key)
		}
		require.NoError(t, all[0].group.Set(ctx, "brief", []byte("b"), peercache.WithTTL(time.Minute)))
		require.ErrorIs(t, all[1].group.Set(ctx, "brief", []byte("c"), peercache.IfAbsent()), peercache.ErrConflict)
		expect("brief", "b")
		time.Sleep(time.Minute + time.Second) // expiry times are rounded up
		expect("brief", "ECHO:brief")
		require.NoError(t, all[0].group.Remove(ctx, "0", "1", "2"))
	})
}

func TestGroupOptions(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		origin := new(echo)
		g := r.newGroup("g", 1<<20, origin, GroupOptions{
			TTL: time.Minute,
			TTLFor: func(key, value string) time.Duration {
				require.Equal(t, "ECHO:"+key, value)
				return map[string]time.Duration{"long": time.Hour, "never": -1}[key]
			},
			NegativeTTL: time.Minute,
			LoadTimeout: time.Second,
		})
		count := func(key string) int64 {
			before := origin.loads.Load()
			getString(t, g, key)
			return origin.loads.Load() - before
		}
		time.Sleep(time.Second)
		require.EqualValues(t, 1, count("k"))
		require.EqualValues(t, 1, count("long"))
		require.EqualValues(t, 1, count("never"))
		time.Sleep(time.Second)
		require.EqualValues(t, 0, count("k"))
		require.EqualValues(t, 1, count("never"))
		time.Sleep(time.Minute)
		require.EqualValues(t, 1, count("k"))
		require.EqualValues(t, 0, count("long"))

		none := fmt.Errorf("no such user: %w", peercache.ErrNotFound)
		origin.fail.Store(&none)
		before := origin.loads.Load()
		for range 3 {
			require.ErrorIs(t, g.Get(t.Context(), "absent", StringSink(new(string))), peercache.ErrNotFound)
		}
		require.Equal(t, before+1, origin.loads.Load())

		bad := r.newGroup("bad", 1<<20, origin, GroupOptions{TTL: -1})
		require.ErrorContains(t, bad.Get(t.Context(), "k", StringSink(new(string))), `groupcache: group "bad"`)
		require.Error(t, bad.Set(t.Context(), "k", nil))
		near := r.newGroup("near", 1<<20, origin, GroupOptions{TTL: time.Second, NearTTL: time.Minute})
		require.ErrorContains(
			t,
			near.Get(t.Context(), "k", StringSink(new(string))),
			"NearTTL: 1m0s exceeds TTL (1s)",
		)
	})
}

var errSentinel = errors.New("sentinel")

// When a getter fails in another process, the caller receives the error of its
// own getter, unless the error is listed in GroupOptions.Errors.
func TestRemoteGetterErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := startCluster(t, 3)
		fail := error(errSentinel)
		for _, p := range all {
			p.origin.fail.Store(&fail)
		}
		for i := range 30 {
			_, err := all[0].get(fmt.Sprint(i))
			require.True(t, err == fail)
		}
		// If only the remote getter fails, the local retry returns a value.
		all[0].origin.fail.Store(nil)
		for i := range 30 {
			all[0].mustGet(fmt.Sprint(i))
		}

		named := make([]*Group, len(all))
		for i, p := range all {
			named[i] = p.r.newGroup("named", 1<<20, p.origin, GroupOptions{Errors: []error{errSentinel}})
			p.origin.fail.Store(&fail)
		}
		before := loads(all...)
		for i := range 30 {
			err := named[0].Get(t.Context(), fmt.Sprint(i), StringSink(new(string)))
			require.ErrorIs(t, err, errSentinel)
		}
		require.Equal(t, before+30, loads(all...), "listed errors should not be retried locally")
	})
}

// A logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu sync.Mutex
	b  strings.Builder
}

// Write implements [io.Writer].
func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

// String returns the output written so far.
func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
}

// A getter's panic is logged with its stack trace in the process where it
// occurred. Other processes receive only the error text.
func TestRemoteGetterPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var all []*process
		var groups []*Group
		logs := make([]logBuffer, 2)
		for i := range 2 {
			p := newProcess(t, nw, urlOf(addrOf(i)), nil)
			p.pool.Configure(func(c *peercache.Config) { c.Logger = slog.New(slog.NewTextHandler(&logs[i], nil)) })
			p.pool.Set(urls(2)...)
			groups = append(
				groups,
				p.r.newGroup(
					"panics",
					1<<20,
					GetterFunc(func(context.Context, string, Sink) error { panic(fmt.Sprint("in process ", i)) }),
					GroupOptions{},
				),
			)
			all = append(all, p.serve(p.pool))
		}
		waitConverged(t, all...)
		const keys = 20
		for i := range keys {
			err := groups[0].Get(t.Context(), fmt.Sprint(i), StringSink(new(string)))
			require.ErrorContains(
				t,
				err,
				"getter panicked: in process 0",
				"the error should come from the local getter",
			)
		}
		synctest.Wait() // for the queued log records
		// Each panic in process 1 triggers a local retry, so process 0 logs a
		// panic for every key.
		require.Equal(t, keys, strings.Count(logs[0].String(), "TestRemoteGetterPanics"))
		remote := strings.Count(logs[1].String(), "TestRemoteGetterPanics")
		require.Positive(t, remote)
		require.Less(t, remote, keys)

		w := httptest.NewRecorder()
		all[1].pool.ServeHTTP(w, request("/_groupcache/panics/k"))
		require.Equal(t, 500, w.Code)
		require.Equal(t, "groupcache: group \"panics\": getter panicked: in process 1\n", w.Body.String())
	})
}

// Get returns a value that is too large to cache, whichever process owns the
// key.
func TestLargeRemoteValue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := startCluster(t, 2)
		large := make([]byte, 3<<20)
		groups := make([]*Group, 2)
		for i, p := range all {
			groups[i] = p.r.newGroup("large", 1, GetterFunc(func(_ context.Context, _ string, dest Sink) error {
				return dest.SetBytes(large)
			}), GroupOptions{})
		}
		for i := range 10 {
			for _, g := range groups {
				var got []byte
				require.NoError(t, g.Get(t.Context(), fmt.Sprint(i), AllocatingByteSliceSink(&got)))
				require.Len(t, got, len(large))
			}
		}
	})
}

// Keys owned by other members are cached locally unless DisableNearLeases is
// set. Remove invalidates the copies unless NearTTL is set.
func TestHotCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := startCluster(t, 3)
		// warm creates a group in every process and reads 60 keys twenty times
		// in the first process.
		warm := func(name string, opts GroupOptions) (groups []*Group) {
			for _, p := range all {
				groups = append(groups, p.r.newGroup(name, 1<<20, p.origin, opts))
			}
			// A new group changes the members' metadata, and no lease is granted
			// until they have confirmed the new view.
			time.Sleep(time.Second)
			for i := range 20 * 60 {
				getString(t, groups[0], fmt.Sprint(i/20))
				time.Sleep(time.Millisecond) // lets the loaded value reach the replica
			}
			return groups
		}
		disabled := warm("disabled", GroupOptions{DisableNearLeases: true})
		require.Zero(t, disabled[0].CacheStats(HotCache))

		leased := warm("leased", GroupOptions{})
		for _, g := range []*Group{leased[0], warm("ttl", GroupOptions{NearTTL: time.Minute})[0]} {
			require.Positive(t, g.CacheStats(HotCache).Items, g.Name())
			require.Positive(t, g.CacheStats(HotCache).Hits, g.Name())
			require.Less(t, g.Stats.PeerLoads.Get(), disabled[0].Stats.PeerLoads.Get(), g.Name())
		}

		hits := leased[0].Stats.CacheHits.Get()
		for i := range 60 {
			require.NoError(t, leased[1].Remove(t.Context(), fmt.Sprint(i)))
			getString(t, leased[0], fmt.Sprint(i))
		}
		require.Equal(t, hits, leased[0].Stats.CacheHits.Get())
	})
}

// Requests from peers appear in Stats.ServerRequests within a second.
func TestServerRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := startCluster(t, 2)
		client := newProcess(t, all[0].nw, "client", nil)
		client.pool.Set(urls(2)...)
		for i := range 20 {
			client.mustGet(fmt.Sprint(i))
		}
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 20, client.group.Stats.PeerLoads.Get())
		require.EqualValues(t, 20, client.group.Stats.Loads.Get())
		require.Zero(t, client.group.Stats.CacheHits.Get())
		served := all[0].group.Stats.ServerRequests.Get() + all[1].group.Stats.ServerRequests.Get()
		require.GreaterOrEqual(t, served, int64(20))
		require.Zero(t, all[0].group.Stats.Gets.Get())
	})
}

// A getter receives the context from HTTPPool.Context for a peer's request, and
// the caller's context for a local Get.
func TestPoolContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type key struct{}
		nw := peercachetest.NewNetwork()
		all := make([]*process, 2)
		groups := make([]*Group, 2)
		for i := range all {
			p := newProcess(t, nw, urlOf(addrOf(i)), nil)
			p.pool.Context = func(r *http.Request) context.Context {
				return context.WithValue(r.Context(), key{}, "request for "+r.URL.Path)
			}
			p.pool.Set(urls(2)...)
			groups[i] = p.r.newGroup("ctx", 1<<20, GetterFunc(func(ctx context.Context, _ string, dest Sink) error {
				return dest.SetString(ctx.Value(key{}).(string))
			}), GroupOptions{})
			all[i] = p.serve(p.pool)
		}
		waitConverged(t, all...)
		own := 0
		other := 0
		for i := range 40 {
			var s string
			k := fmt.Sprint("a b/", i)
			require.NoError(t, groups[0].Get(context.WithValue(t.Context(), key{}, "mine"), k, StringSink(&s)))
			switch s {
			case "mine":
				own++
			case "request for /_groupcache/ctx/" + k:
				other++
			default:
				require.Fail(t, s)
			}
		}
		require.Positive(t, own)
		require.Positive(t, other)
	})
}

// After Shutdown, Get returns ErrClosed, and the remaining members serve the
// keys without reloading them.
func TestShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := startCluster(t, 3)
		for i := range 60 {
			all[0].mustGet(fmt.Sprint(i))
		}
		time.Sleep(time.Second)
		require.NoError(t, all[0].node().Shutdown(context.Background()))
		_, err := all[0].get("k")
		require.ErrorIs(t, err, peercache.ErrClosed)
		waitConverged(t, all[1:]...)
		for i := range 60 {
			all[1].mustGet(fmt.Sprint(i))
		}
		require.EqualValues(t, 60, loads(all...))
	})
}

// Formatting, logging or marshaling a pool, or a value that contains one, never
// reveals a secret.
func TestSecretsAreNeverPrinted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newProcess(t, peercachetest.NewNetwork(), urlOf(addrOf(0)), nil)
		p.pool.Configure(func(c *peercache.Config) {
			c.Secret = "s3cret of the cluster"
			c.AcceptSecrets = []string{"s3cret before"}
		})
		p.pool.Set(urls(1)...)
		p.serve(p.pool)
		p.mustGet("k")
		require.Equal(
			t,
			`groupcache.HTTPPool{Self:"http://10.0.0.1:8000" BasePath:"/_groupcache/"}`,
			fmt.Sprintf("%#v", p.pool),
		)
		p.kill() // stop goroutines that modify the pool
		type program struct {
			pool  *HTTPPool
			Pool  *HTTPPool
			group *Group
		}
		var out strings.Builder
		for _, v := range []any{
			p.pool, p.group, p.r, p.group.binding.Load(), p.group.binding.Load().backend,
			program{p.pool, p.pool, p.group}, []*HTTPPool{p.pool},
			// Formatting a reflect.Value inspects the fields and bypasses
			// Format.
			reflect.ValueOf(p.pool).Elem(), reflect.ValueOf(p.group).Elem(),
		} {
			for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x"} {
				fmt.Fprintf(&out, verb+"\n", v)
			}
			if _, ok := v.(reflect.Value); ok {
				continue
			}
			for _, h := range []slog.Handler{slog.NewTextHandler(&out, nil), slog.NewJSONHandler(&out, nil)} {
				slog.New(h).Error("m", "v", v)
			}
			b, err := json.Marshal(v)
			fmt.Fprintf(&out, "%s %v\n", b, err)
		}
		require.NotContains(t, out.String(), "s3cret")
		require.NotContains(t, out.String(), fmt.Sprintf("%x", "s3cret"))
	})
}

func TestConfigure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var all []*process
		for i := range 3 {
			p := newProcess(t, nw, urlOf(addrOf(i)), nil)
			p.pool.Configure(
				func(c *peercache.Config) {
					c.Secret = "s3cret"
					c.ReplicationFactor = 3
					c.MaxBytes = 1 << 20
				},
			)
			p.pool.Set(urls(3)...)
			all = append(all, p.serve(p.pool))
		}
		noSecret := newProcess(t, nw, "stranger", nil)
		noSecret.pool.Set(urls(3)...)
		waitConverged(t, all...)
		require.Len(t, all[0].node().Owners(groupName, "k"), 3)
		require.EqualValues(t, 9<<20, all[0].node().Stats().MaxBytes)
		require.Empty(t, noSecret.node().Members())
		require.PanicsWithValue(
			t,
			"groupcache: Configure called after Set",
			func() { all[0].pool.Configure(func(*peercache.Config) {}) },
		)

		weak := newProcess(t, nw, "http://10.0.0.8:8000", nil)
		weak.pool.Configure(func(c *peercache.Config) { c.Secret = "x" })
		weak.pool.Set("http://10.0.0.8:8000")
		require.ErrorContains(t, weak.pool.Err(), "Secret: must be at least 4 bytes, got 1")

		bad := newProcess(t, nw, "http://10.0.0.9:8000", nil)
		bad.pool.Configure(func(c *peercache.Config) { c.ReplicationFactor = 99 })
		bad.pool.Set("http://10.0.0.9:8000", urlOf(addrOf(0)))
		require.ErrorContains(t, bad.pool.Err(), "ReplicationFactor")
		for range 3 {
			bad.mustGet("k")
		}
		require.EqualValues(t, 1, loads(bad))
	})
}
