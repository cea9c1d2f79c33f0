package store

import (
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// A testObserver reports a limit for the cache named "bounded".
type testObserver struct{ noObserver }

func (testObserver) HasLimit(ns *Namespace) bool { return ns.Name == "bounded" }

// newTestStore returns a Store and a counter of its memory overhead. The cache
// named "bounded" is treated as having a memory limit announced by a member.
func newTestStore() (s *Store, cost *atomic.Int64) {
	cost = new(atomic.Int64)
	start := time.Now()
	return New(Options{
		MaxBytes: 64 << 20, Now: func() time.Duration { return time.Since(start) },
		Clock:       &version.Clock{Now: systemTime, Incarnation: 1},
		NodeLimit:   func() protocol.MemoryLimit { return protocol.MemoryLimit{Bytes: 256 << 20} },
		AddOverhead: func(bytes int64) { cost.Add(bytes) },
		Observer:    testObserver{},
	}), cost
}

func put(t *testing.T, s *Store, ns *Namespace, key string) {
	t.Helper()
	e := protocol.Entry{Order: version.Order{Write: s.clock.Next()}, Value: []byte("v")}
	e.Order.Load = e.Order.Write
	_, applied, err := s.Apply(ns, key, e, FromRequest)
	require.NoError(t, err)
	require.True(t, applied)
}

// Remote-only namespaces are released once they are empty and unreferenced.
func TestEmptyRemoteNamespacesAreReleased(t *testing.T) {
	s, cost := newTestStore()
	nonEmpty, err := s.Namespace("full")
	require.NoError(t, err)
	put(t, s, nonEmpty, "key")
	cleared, err := s.Namespace("cleared")
	require.NoError(t, err)
	s.Clear(cleared, 7, s.clock.Next())
	used, err := s.Namespace("in use")
	require.NoError(t, err)
	bounded, err := s.Namespace("bounded")
	require.NoError(t, err)

	long := strings.Repeat("x", 200)
	for i := range 3 * protocol.MaxRemoteNamespaces {
		_, err := s.Namespace(fmt.Sprint(long, i))
		require.NoError(t, err)
		if i%1000 == 0 {
			runtime.GC()
		}
	}
	runtime.GC()
	require.Less(t, len(s.Namespaces.byName), protocol.MaxRemoteNamespaces)
	require.Less(t, cost.Load(), int64(protocol.MaxRemoteNamespaces)*(namespaceBytes+200))
	require.Equal(t, len(s.Namespaces.byName), len(s.Namespaces.byID))
	for _, ns := range []*Namespace{nonEmpty, cleared, used, bounded} {
		again, err := s.Namespace(ns.Name)
		require.NoError(t, err)
		require.Same(t, ns, again)
		require.Same(t, ns, s.NamespaceByID(ns.ID))
	}
	require.Len(t, s.clears.caches(), 1)
}

// A namespace that is retired while still referenced is reactivated by a write
// and remains the only namespace with its name.
func TestRetiredNamespaceIsRetainedOnWrite(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("held")
	require.NoError(t, err)
	for i := range 2 * minSweepThreshold {
		_, err := s.Namespace(fmt.Sprint(i))
		require.NoError(t, err)
	}
	require.True(t, ns.retired.Load())
	require.NotContains(t, s.Namespaces.All(), ns)
	put(t, s, ns, "key")
	require.False(t, ns.retired.Load())
	require.Contains(t, s.Namespaces.All(), ns)
	_, ok := s.Peek(ns, "key")
	require.True(t, ok)
	require.NoError(t, s.Namespaces.Register("held", func(same *Namespace) *Registration {
		require.Same(t, ns, same)
		return new(Registration)
	}))
	require.NotNil(t, ns.Registration.Load())
}

// Peers can exhaust the quota of remote-only namespaces, but this process can
// still open its own caches.
func TestPeersCannotExhaustNamespaces(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newTestStore()
		register := func(name string) error {
			return s.Namespaces.Register(name, func(*Namespace) *Registration { return new(Registration) })
		}
		var err error
		named := 0
		for ; err == nil; named++ {
			var ns *Namespace
			if ns, err = s.Namespace(fmt.Sprint(named)); err == nil {
				put(t, s, ns, "key")
			}
		}
		require.Equal(t, protocol.MaxRemoteNamespaces+1, named)
		require.ErrorIs(t, err, protocol.ErrUnavailable)
		for i := range 10 {
			require.NoError(t, register(fmt.Sprint("own", i)))
		}
		require.NoError(t, register("7"), "a remote-only cache can be opened locally")

		s.Entries.RemoveIf(uint16(ring.ShardOf(ring.Keyspace("8"), "key")), func(bytestore.Entry) bool { return true })
		_, err = s.Namespace("new")
		require.NoError(t, err, "opening a remote-only cache frees a slot")
		_, err = s.Namespace("newer")
		require.Error(t, err, "sweeps are rate-limited while the table is full")
		time.Sleep(sweepInterval)
		_, err = s.Namespace("newer")
		require.NoError(t, err)
	})
}

func TestRemoteNamesUseAQuarterOfMemory(t *testing.T) {
	const maxBytes = 4 << 20
	s, cost := newTestStore()
	s.Namespaces.nodeLimit = func() protocol.MemoryLimit { return protocol.MemoryLimit{Bytes: maxBytes} }
	for i := 0; ; i++ {
		ns, err := s.Namespace(fmt.Sprintf("%0*d", protocol.MaxCacheName, i))
		if err != nil {
			break
		}
		put(t, s, ns, "key")
	}
	require.LessOrEqual(t, cost.Load(), int64(maxBytes/4))
}

// systemTime implements version.Clock.Now.
func systemTime() (elapsed, wall time.Duration) { return 0, time.Duration(time.Now().UnixNano()) }

// Peers choose the number of remote-only caches and the ages of their entries, so the
// histograms of ages must count toward the memory limit.
func TestEvictionAgesOfRemoteCachesAreAccounted(t *testing.T) {
	s, cost := newTestStore()
	ns, err := s.Namespace("remote")
	require.NoError(t, err)
	empty := cost.Load()
	s.Namespaces.recordEviction(s.Namespaces.identity(ns.ID), time.Second)
	put(t, s, ns, "key")
	require.Greater(t, cost.Load(), empty)

	s.Namespaces.overheadFull.Store(true)
	s.Namespaces.recordEviction(s.Namespaces.identity(ns.ID), time.Hour)
	require.EqualValues(t, 1, stats.Read(ns.AgeAtEviction).Count)

	s.Entries.RemoveIf(ns.Key("key").Shard, func(bytestore.Entry) bool { return true })
	s.Namespaces.Sweep()
	require.Zero(t, cost.Load())
}
