package near

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// The roles of the nodes for the key of a fixture.
const (
	grantor = iota
	replica
	holder
	bystander
)

// lag is a link delay that is shorter than a lease and does not make a peer
// look unresponsive. If a write did not wait for an invalidation on such a
// link, the next read on the holder would be stale.
const lag = 200 * time.Millisecond

type (
	options = peercache.Options[string]
	config  = func(i int, c *peercache.Config)
)

// A fixture is a cluster of four nodes with the cache "things".
type fixture struct {
	*peercachetest.Cluster
	t      *testing.T
	caches []*peercache.Cache[string]
	// key and sibling belong to the grantor and the replica, and start with the
	// value "old".
	key, sibling string
}

func newFixture(t *testing.T, opts options, configs ...config) *fixture {
	t.Helper()
	c := peercachetest.NewCluster(t, 4, configs...)
	f := &fixture{Cluster: c, t: t, caches: clustertest.NewCaches(t, c, opts)}
	clustertest.WaitGracePeriod(c) // A holder must not also be a previous owner.
	keys := f.newKeys(2)
	f.key = keys[0]
	f.sibling = keys[1]
	return f
}

// newKeys sets count keys of the grantor and the replica to "old", and returns
// them. The first two are f.key and f.sibling.
func (f *fixture) newKeys(count int) []string {
	owners := []int{grantor, replica}[:len(clustertest.OwnersOf(f.Cluster, "any"))]
	keys := clustertest.KeysOf(f.Cluster, count, owners...)
	for _, key := range keys {
		f.set(grantor, key, "old")
	}
	return keys
}

// unreplicated configures a single owner for each key. No replica can then wait
// for an invalidation or answer a hedged read.
func unreplicated(_ int, c *peercache.Config) { c.ReplicationFactor = 1 }

// patient configures a heartbeat timeout that no fault in these tests reaches.
func patient(_ int, c *peercache.Config) { c.Heartbeat.Timeout = time.Minute }

// set writes a key on node i and returns the duration of the write.
func (f *fixture) set(i int, key, value string) time.Duration {
	f.t.Helper()
	start := time.Now()
	require.NoError(f.t, f.caches[i].Set(f.t.Context(), key, value))
	return time.Since(start)
}

// setLater starts a write of "new" to f.key on node i, and lets it run for a
// millisecond. The returned function waits for the write to succeed.
func (f *fixture) setLater(i int) (wait func()) {
	return f.background(func() error { return f.caches[i].Set(f.t.Context(), f.key, "new") })
}

// background starts a call and lets it run for a millisecond. The returned
// function waits for the call to succeed.
func (f *fixture) background(call func() error) (wait func()) {
	done := make(chan error, 1)
	go func() { done <- call() }()
	time.Sleep(time.Millisecond)
	return func() {
		f.t.Helper()
		require.NoError(f.t, <-done)
	}
}

// read reads a key on node i, checks its value, and returns its source.
func (f *fixture) read(i int, key, want string) peercache.Source {
	f.t.Helper()
	v, source, err := f.caches[i].GetWithSource(f.t.Context(), key)
	require.NoError(f.t, err)
	require.Equal(f.t, want, v, "node %d, source %v", i, source)
	return source
}

// hold reads keys on the holder, and checks that it keeps copies of them.
func (f *fixture) hold(want string, keys ...string) {
	f.t.Helper()
	for _, key := range keys {
		f.read(holder, key, want)
		require.Equal(f.t, peercache.SourceNear, f.read(holder, key, want))
	}
}

// requireNotStale fails the test if the holder returns "old" for f.key. The
// read may fail, because the holder may be unable to reach the owners.
func (f *fixture) requireNotStale() {
	f.t.Helper()
	v, source, _ := f.caches[holder].GetWithSource(f.within(time.Millisecond), f.key)
	require.NotEqual(f.t, "old", v, "stale read from source %v", source)
}

// within returns a context with a timeout.
func (f *fixture) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(f.t.Context(), d)
	f.t.Cleanup(cancel)
	return ctx
}

// delay sets the delay of the link from one node to another.
func (f *fixture) delay(from, to int, d time.Duration) { f.Network.Delay(f.Host(from), f.Host(to), d) }

// isolate cuts all links of node i.
func (f *fixture) isolate(i int) {
	for other := range f.Nodes {
		if other != i {
			f.Network.Cut(f.Host(i), f.Host(other))
		}
	}
}

func (f *fixture) internals(i int) clustertest.Internals { return clustertest.InternalsOf(f.Nodes[i]) }

func (f *fixture) incarnation(i int) uint64 { return f.Nodes[i].Self().Incarnation }
