package groupcache

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/golang/groupcache/testpb"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
)

// withRegistry runs f with a new registry in a synctest bubble.
func withRegistry(t *testing.T, f func(t *testing.T, r *registry)) {
	synctest.Test(t, func(t *testing.T) { f(t, newTestRegistry(t)) })
}

func getString(t testing.TB, g *Group, key string) string {
	t.Helper()
	var s string
	require.NoError(t, g.Get(context.Background(), key, StringSink(&s)))
	return s
}

// Concurrent Gets of a key share one load, for both string and proto sinks.
func TestCallersShareALoad(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		release := make(chan string)
		var fills AtomicInt
		text := r.newGroup("string-group", 1<<20, GetterFunc(func(_ context.Context, key string, dest Sink) error {
			fills.Add(1)
			return dest.SetString("ECHO:" + <-release)
		}), GroupOptions{})
		message := r.newGroup("proto-group", 1<<20, GetterFunc(func(_ context.Context, key string, dest Sink) error {
			fills.Add(1)
			return dest.SetProto(
				&testpb.TestMessage{Name: new("ECHO:" + <-release), City: new("SOME-CITY")},
			)
		}), GroupOptions{})

		var wg sync.WaitGroup
		for range 10 {
			wg.Go(func() {
				var s string
				require.NoError(t, text.Get(t.Context(), "k", StringSink(&s)))
				require.Equal(t, "ECHO:foo", s)
			})
			wg.Go(func() {
				m := new(testpb.TestMessage)
				require.NoError(t, message.Get(t.Context(), "k", ProtoSink(m)))
				require.Equal(t, "ECHO:foo", m.GetName())
				require.Equal(t, "SOME-CITY", m.GetCity())
			})
		}
		synctest.Wait()
		release <- "foo"
		release <- "foo"
		wg.Wait()
		require.EqualValues(t, 2, fills.Get())
	})
}

func TestCaching(t *testing.T) {
	long.Test(t)
	withRegistry(t, func(t *testing.T, r *registry) {
		origin := new(echo)
		g := r.newGroup("g", 1<<20, origin, GroupOptions{})
		for range 10 {
			require.Equal(t, "ECHO:k", getString(t, g, "k"))
			time.Sleep(time.Hour) // entries do not expire by default
		}
		require.EqualValues(t, 1, origin.loads.Load())
		require.Equal(t, "g", g.Name())
		require.Same(t, g, r.group("g"))
		require.Nil(t, r.group("other"))

		s := &g.Stats
		require.EqualValues(t, 10, s.Gets.Get())
		require.EqualValues(t, 9, s.CacheHits.Get())
		require.EqualValues(t, 1, s.Loads.Get())
		require.EqualValues(t, 1, s.LoadsDeduped.Get())
		require.EqualValues(t, 1, s.LocalLoads.Get())
		require.Zero(t, s.LocalLoadErrs.Get())
		require.Zero(t, s.PeerLoads.Get())
		require.Zero(t, s.PeerErrors.Get())
		require.Zero(t, s.ServerRequests.Get())
		require.Equal(t, "10", s.Gets.String())

		held := g.CacheStats(MainCache)
		require.EqualValues(t, 1, held.Items)
		require.EqualValues(t, 10, held.Gets)
		require.EqualValues(t, 9, held.Hits)
		require.Positive(t, held.Bytes)
		require.Zero(t, held.Evictions)
		require.Zero(t, g.CacheStats(HotCache))
		require.Zero(t, g.CacheStats(CacheType(7)))
	})
}

// A group that is flooded with keys evicts entries to stay within cacheBytes.
func TestEviction(t *testing.T) {
	long.Scale(t)
	withRegistry(t, func(t *testing.T, r *registry) {
		const size = 1 << 20
		origin := new(echo)
		g := r.newGroup("g", size, origin, GroupOptions{})
		getString(t, g, "first")
		for flooded := 0; flooded < 3*size; {
			key := fmt.Sprint("dummy-key-", flooded)
			flooded += len(key) + len(getString(t, g, key))
		}
		require.Positive(t, g.CacheStats(MainCache).Evictions)
		require.LessOrEqual(t, g.CacheStats(MainCache).Bytes, int64(size))
		require.LessOrEqual(t, g.Node().Stats().Bytes, int64(size))
		before := origin.loads.Load()
		getString(t, g, "first")
		require.Equal(t, before+1, origin.loads.Load(), "a key read only once should have been evicted")
	})
}

// The node's memory limit is the sum of its groups' limits, and each group
// stays within its own limit.
func TestMemoryGrowsWithGroups(t *testing.T) {
	long.Scale(t)
	withRegistry(t, func(t *testing.T, r *registry) {
		small := r.newGroup("small", 1<<20, new(echo), GroupOptions{})
		getString(t, small, "k")
		require.EqualValues(t, 1<<20, small.Node().Stats().MaxBytes)
		large := r.newGroup("large", 16<<20, new(echo), GroupOptions{})
		none := r.newGroup("none", 0, new(echo), GroupOptions{})
		getString(t, large, "k")
		getString(t, none, "k")
		require.EqualValues(t, 17<<20, small.Node().Stats().MaxBytes)
		for i := range 30_000 {
			getString(t, small, fmt.Sprint(i))
		}
		require.LessOrEqual(t, small.cacheStats().Bytes, int64(1<<20))
		require.Equal(t, "ECHO:k", getString(t, large, "k"))
		require.EqualValues(t, 1, large.Stats.CacheHits.Get())
	})
}

func (g *Group) cacheStats() peercache.CacheStats { return g.binding.Load().cache.Stats() }

func TestZeroCacheBytesDisablesCaching(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		for _, size := range []int64{0, -1} {
			origin := new(echo)
			g := r.newGroup(fmt.Sprint("g", size), size, origin, GroupOptions{})
			for range 5 {
				time.Sleep(time.Millisecond)
				getString(t, g, "k")
			}
			require.EqualValues(t, 5, origin.loads.Load())
			require.Zero(t, g.CacheStats(MainCache).Items)
			require.EqualValues(t, 5, g.Stats.Loads.Get())
		}
	})
}

func TestSmallGroup(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		origin := new(echo)
		g := r.newGroup("testgroup", 1024, origin, GroupOptions{})
		for range 3 {
			getString(t, g, "testkey")
		}
		require.EqualValues(t, 1, origin.loads.Load())
		require.EqualValues(t, 1, g.CacheStats(MainCache).Items)
	})
}

// A value that is too large to cache is still loaded once and returned to all
// waiting callers.
func TestLargeValue(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		large := strings.Repeat("x", 1<<20)
		var fills AtomicInt
		release := make(chan struct{})
		g := r.newGroup("g", 1<<20, GetterFunc(func(_ context.Context, _ string, dest Sink) error {
			fills.Add(1)
			<-release
			return dest.SetString(large)
		}), GroupOptions{})
		var wg sync.WaitGroup
		for range 5 {
			wg.Go(func() { require.Equal(t, large, getString(t, g, "k")) })
		}
		synctest.Wait()
		close(release)
		wg.Wait()
		require.EqualValues(t, 1, fills.Get())
		require.EqualValues(t, 1, g.Stats.LocalLoads.Get())
		require.Zero(t, g.Stats.LocalLoadErrs.Get())
		require.Equal(
			t,
			"x",
			getString(t, r.newGroup("h", 1<<20, GetterFunc(func(_ context.Context, _ string, dest Sink) error {
				return dest.SetString("x")
			}), GroupOptions{}), strings.Repeat("k", 70_000)),
			"an oversized key should still be loaded",
		)
	})
}

func TestGetterErrors(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		origin := new(echo)
		g := r.newGroup("g", 1<<20, origin, GroupOptions{})
		getterErr := errors.New("getter failed")
		origin.fail.Store(&getterErr)
		for i := range 3 {
			var s string
			require.True(
				t,
				g.Get(t.Context(), "k", StringSink(&s)) == getterErr,
				"Get should return the getter's error unwrapped",
			)
			require.EqualValues(
				t,
				i+1,
				g.Stats.LocalLoadErrs.Get(),
				"errors should not be cached, so each Get loads once",
			)
		}
		origin.fail.Store(nil)
		require.Equal(t, "ECHO:k", getString(t, g, "k"))

		require.EqualError(t, g.Get(t.Context(), "k", nil), "groupcache: nil dest Sink")
		panics := r.newGroup(
			"panics",
			1<<20,
			GetterFunc(func(context.Context, string, Sink) error { panic("oh") }),
			GroupOptions{},
		)
		var s string
		require.ErrorContains(t, panics.Get(t.Context(), "k", StringSink(&s)), "getter panicked: oh")
		require.EqualValues(t, 1, panics.Stats.LocalLoadErrs.Get())
		err := panics.Get(t.Context(), "k", StringSink(&s))
		require.EqualError(t, err, `groupcache: group "panics": getter panicked: oh`)
		var p *peercache.PanicError
		require.ErrorAs(t, err, &p)
		require.Equal(t, "oh", p.Value)
		require.Contains(t, string(p.Stack), "TestGetterErrors")

		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		require.ErrorIs(t, g.Get(canceled, "other", StringSink(&s)), context.Canceled)
		var none context.Context // older programs pass a nil context
		require.NoError(t, g.Get(none, "k", StringSink(&s)))
	})
}

// Canceling one caller does not cancel a shared load, and the getter sees the
// values of the first caller's context.
func TestGetterContext(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		type key struct{}
		release := make(chan struct{})
		g := r.newGroup("g", 1<<20, GetterFunc(func(ctx context.Context, _ string, dest Sink) error {
			<-release
			if ctx.Err() != nil {
				return ctx.Err()
			}
			return dest.SetString(ctx.Value(key{}).(string))
		}), GroupOptions{})
		first, cancel := context.WithCancel(context.WithValue(t.Context(), key{}, "mine"))
		failed := make(chan error)
		go func() { failed <- g.Get(first, "k", StringSink(new(string))) }()
		synctest.Wait()
		got := make(chan string)
		go func() { got <- getString(t, g, "k") }()
		synctest.Wait()
		cancel()
		require.ErrorIs(t, <-failed, context.Canceled)
		close(release)
		require.Equal(t, "mine", <-got)
	})
}

func TestSinks(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		ctx := t.Context()
		for _, set := range []struct {
			name string
			to   func(dest Sink, s string) error
		}{
			{"string", func(dest Sink, s string) error { return dest.SetString(s) }},
			{"bytes", func(dest Sink, s string) error { return dest.SetBytes([]byte(s)) }},
		} {
			g := r.newGroup(set.name, 1<<20, GetterFunc(func(_ context.Context, key string, dest Sink) error {
				return set.to(dest, "ECHO:"+key)
			}), GroupOptions{})
			for range 2 { // first a miss, then a hit
				var buf [100]byte
				s := buf[:]
				require.NoError(t, g.Get(ctx, "short", TruncatingByteSliceSink(&s)))
				require.Equal(t, "ECHO:short", string(s))
				s = buf[:6]
				require.NoError(t, g.Get(ctx, "truncated", TruncatingByteSliceSink(&s)))
				require.Equal(t, "ECHO:t", string(s))

				var all []byte
				require.NoError(t, g.Get(ctx, "all", AllocatingByteSliceSink(&all)))
				require.Equal(t, "ECHO:all", string(all))
				all[0] = 'X' // must not change the cached value
				require.Equal(t, "ECHO:all", getString(t, g, "all"))

				var view ByteView
				require.NoError(t, g.Get(ctx, "view", ByteViewSink(&view)))
				require.Equal(t, "ECHO:view", view.String())
				require.Equal(t, 9, view.Len())
				require.Error(t, g.Get(ctx, "no message", ProtoSink(new(testpb.TestMessage))))
			}
		}
		empty := r.newGroup(
			"empty",
			1<<20,
			GetterFunc(func(context.Context, string, Sink) error { return nil }),
			GroupOptions{},
		)
		require.Empty(t, getString(t, empty, "k"), "a getter that sets no value should yield an empty string")
		require.Panics(t, func() { ByteViewSink(nil) })
		m := &testpb.TestMessage{Name: new("n")}
		want, err := proto.Marshal(protoadapt.MessageV2Of(m))
		require.NoError(t, err)
		messages := r.newGroup("messages", 1<<20, GetterFunc(func(_ context.Context, _ string, dest Sink) error {
			return dest.SetProto(m)
		}), GroupOptions{})
		require.Equal(t, string(want), getString(t, messages, "k"))
	})
}

func TestStatsAreAligned(t *testing.T) {
	require.Zero(t, unsafe.Offsetof(Group{}.Stats)%8)
}

// Misuse causes the same panics as in golang/groupcache.
func TestPanicsMatchOriginal(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		r.newGroup("g", 1, new(echo), GroupOptions{})
		require.PanicsWithValue(
			t,
			"duplicate registration of group g",
			func() { r.newGroup("g", 1, new(echo), GroupOptions{}) },
		)
		require.PanicsWithValue(t, "nil Getter", func() { r.newGroup("h", 1, nil, GroupOptions{}) })
		p := r.newPool("http://10.0.0.1:8000", nil)
		require.PanicsWithValue(
			t,
			"groupcache: NewHTTPPool must be called only once",
			func() { r.newPool("http://10.0.0.2:8000", nil) },
		)
		require.PanicsWithValue(
			t,
			"RegisterPeerPicker called more than once",
			func() { r.registerPicker(func(string) PeerPicker { return nil }) },
		)
		require.PanicsWithValue(
			t,
			"HTTPPool serving unexpected path: not under /_groupcache/",
			func() { p.ServeHTTP(nil, request("/other")) },
		)
		for range 2 {
			require.NotPanics(t, func() { r.group("g") }) // the panics left no mutex locked
		}
		other := newTestRegistry(t)
		other.registerPicker(func(string) PeerPicker { return nil })
		require.PanicsWithValue(
			t,
			"RegisterPeerPicker called more than once",
			func() { other.newPool("http://10.0.0.2:8000", nil) },
		)
		for _, base := range []string{"no/slash/", "/a b/", "/a/../b/", "/ä/", "//"} {
			require.Panics(
				t,
				func() { newTestRegistry(t).newPool("http://10.0.0.2:8000", &HTTPPoolOptions{BasePath: base}) },
				base,
			)
		}
	})
}

func TestHooks(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		var calls []string
		r.registerServerStart(func() { calls = append(calls, "start") })
		r.registerNewGroupHook(func(g *Group) {
			require.Nil(t, r.group(g.Name()))
			calls = append(calls, g.Name())
		})
		r.newGroup("a", 1, new(echo), GroupOptions{})
		r.newGroup("b", 1, new(echo), GroupOptions{})
		require.Equal(t, []string{"start", "a", "b"}, calls)
		require.PanicsWithValue(
			t,
			"RegisterServerStart called more than once",
			func() { r.registerServerStart(func() {}) },
		)
		require.PanicsWithValue(
			t,
			"RegisterNewGroupHook called more than once",
			func() { r.registerNewGroupHook(func(*Group) {}) },
		)
	})
}

// Any group name that golang/groupcache accepts works, including empty and very
// long names.
func TestGroupNames(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		names := []string{
			"", "a/b", "\xff\x00",
			strings.Repeat("n", 255), strings.Repeat("n", 256), strings.Repeat("n", 9999),
		}
		for _, name := range names {
			g := r.newGroup(name, 1<<20, new(echo), GroupOptions{})
			for range 2 {
				require.Equal(t, "ECHO:k", getString(t, g, "k"))
			}
			require.EqualValues(t, 1, g.Stats.CacheHits.Get())
		}
	})
}

// Hits share a value that is too large for the near cache.
func TestLargeHitsShareOneCopy(t *testing.T) {
	long.Medium(t)
	withRegistry(t, func(t *testing.T, r *registry) {
		g := r.newGroup("g", 64<<20, GetterFunc(func(_ context.Context, _ string, dest Sink) error {
			return dest.SetString(strings.Repeat("x", 10<<20))
		}), GroupOptions{})
		getString(t, g, "k")
		held := getString(t, g, "k")
		const hits = 1000
		var got string
		var before, after runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&before)
		for range hits {
			require.NoError(t, g.Get(t.Context(), "k", StringSink(&got)))
		}
		runtime.ReadMemStats(&after)
		require.Same(t, unsafe.StringData(held), unsafe.StringData(got))
		require.Less(t, g.CacheStats(HotCache).Bytes, int64(1<<20))
		perHit := (after.TotalAlloc - before.TotalAlloc) / hits
		t.Logf("%d bytes per hit", perHit)
		require.Less(t, perHit, uint64(1<<10))
	})
}
