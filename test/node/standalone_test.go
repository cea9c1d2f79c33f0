package node

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// countingLoader returns cache options with a loader that counts its calls per
// key in loads.
func countingLoader(loads map[string]int) peercache.Options[string] {
	return peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
		loads[key]++
		return "value of " + key, nil
	}}
}

// TestStandaloneNodeCachesLoadedValues checks that a mounted node with no
// reachable peers caches the values that it loads before its HTTP server
// starts, and keeps them afterward.
func TestStandaloneNodeCachesLoadedValues(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const addr = "10.0.0.1:80"
		nw := peercachetest.NewNetwork()
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(nw, addr, peercache.Config{Join: []string{"10.0.0.9:80"}}),
		)
		loads := make(map[string]int)
		things := clustertest.NewCache(t, n, countingLoader(loads))
		get := func() {
			t.Helper()
			v, err := things.Get(t.Context(), "k")
			require.NoError(t, err)
			require.Equal(t, "value of k", v)
		}
		for range 10 {
			get()
			time.Sleep(time.Second)
		}
		require.Equal(t, map[string]int{"k": 1}, loads)
		require.Equal(t, peercache.MemberJoining, n.Stats().State)
		require.Len(t, n.Owners("things", "k"), 1)

		// Writes are rejected, because they would be lost if the node later
		// joined a cluster.
		ctx := t.Context()
		for _, err := range []error{
			things.Set(ctx, "w", "x"), things.Delete(ctx, "k"), things.Clear(ctx),
			clustertest.Err(things.Update(ctx, "w", func(string, bool) (string, error) { return "x", nil })),
		} {
			require.ErrorIs(t, err, peercache.ErrUnavailable)
			require.ErrorContains(t, err, "node has not joined the cluster")
		}
		get()

		ready := make(chan error, 1)
		go func() { ready <- n.WaitReady(context.Background()) }()
		clustertest.ServeHTTP(t, nw, addr, &http.Server{Handler: newMuxWithNode("/_peercache/", n)})
		for len(ready) == 0 {
			get()
			time.Sleep(time.Millisecond)
		}
		require.NoError(t, <-ready)
		for range 10 {
			get()
			time.Sleep(time.Second)
		}
		require.Equal(t, map[string]int{"k": 1}, loads, "the key was reloaded after the node became active")
		require.NoError(t, things.Set(ctx, "k", "other"))
	})
}

// TestStandaloneNodeJoinsCluster checks that a standalone node discards its own
// entries and uses the cluster's data once it finds a member.
func TestStandaloneNodeJoinsCluster(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0)
		const addr = "10.1.0.1:80"
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, addr, peercache.Config{Join: []string{c.Addr(0)}}),
		)
		loads := make(map[string]int)
		things := clustertest.NewCache(t, n, countingLoader(loads))
		_, err := things.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, map[string]int{"k": 1}, loads)

		c.Start(0)
		theirs := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		require.NoError(t, theirs.Set(t.Context(), "k", "written"))
		clustertest.Eventually(t, "the node lists the member", func() bool { return len(n.Members()) == 2 })
		require.NoError(t, things.Set(t.Context(), "other", "o"), "the member should accept the write")
		v, err := things.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "written", v)

		clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: newMuxWithNode("/_peercache/", n)})
		clustertest.WaitAgreed(t, c.Nodes[0], n)
		for _, cache := range []*peercache.Cache[string]{things, theirs} {
			v, err := cache.Get(t.Context(), "k")
			require.NoError(t, err)
			require.Equal(t, "written", v)
		}
	})
}

// TestNodeBecomesStandaloneWhenMembersDie checks that a mounted node that has
// not joined yet caches values locally once all known members have died.
func TestNodeBecomesStandaloneWhenMembersDie(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, "10.1.0.1:80", peercache.Config{Join: []string{c.Addr(0)}}),
		)
		loads := make(map[string]int)
		things := clustertest.NewCache(t, n, countingLoader(loads))
		require.Len(t, n.Members(), 2)
		c.Kill(0)
		clustertest.Eventually(t, "the node lists only itself", func() bool { return len(n.Members()) == 1 })
		for range 5 {
			_, err := things.Get(t.Context(), "k")
			require.NoError(t, err)
		}
		require.Equal(t, map[string]int{"k": 1}, loads)
		require.NoError(t, n.Shutdown(context.Background()))
	})
}

// TestMountedNodeKeepsViewWhileJoining checks that a mounted node keeps the
// member list that it polled from a seed while it switches to gossip. If it
// briefly saw no peers, it would reload keys that they already store.
func TestMountedNodeKeepsViewWhileJoining(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		const addr = "10.1.0.1:80"
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, addr, peercache.Config{Join: []string{c.Addr(0), c.Addr(1), addr}}),
		)
		require.Len(t, n.Members(), 3, "the node should list the members and itself")
		clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: newMuxWithNode("/_peercache/", n)})
		for !clustertest.Agreed(c.Nodes[0], c.Nodes[1], n) {
			require.Len(t, n.Members(), 3)
			require.NotEmpty(t, n.Owners("things", "k"))
			time.Sleep(100 * time.Microsecond)
		}
	})
}
