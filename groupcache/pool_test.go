package groupcache

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// Three processes that use only the golang/groupcache API load each key once,
// and no key is reloaded after one of them dies.
func TestProcessesFormCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		all := make([]*process, 3)
		for i := range all {
			all[i] = startProcess(t, nw, i, urls(3)...)
		}
		waitConverged(t, all...)
		const keys = 300
		for i := range keys {
			for _, p := range all {
				p.mustGet(fmt.Sprint(i))
			}
		}
		require.EqualValues(t, keys, loads(all...), "each key should be loaded once per cluster")
		time.Sleep(time.Second) // wait for replication

		all[1].kill()
		rest := []*process{all[0], all[2]}
		for i := range keys {
			for _, p := range rest {
				p.mustGet(fmt.Sprint(i))
			}
		}
		waitConverged(t, rest...)
		require.EqualValues(t, keys, loads(all...), "a dead peer's keys were loaded again")
	})
}

// Set returns immediately, and the first Get waits for peer discovery.
func TestFirstGetWaitsForDiscovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		all := []*process{startProcess(t, nw, 0, urls(2)...), startProcess(t, nw, 1, urls(2)...)}
		waitConverged(t, all...)
		client := newProcess(t, nw, "should-be-ignored", nil)
		start := time.Now()
		client.pool.Set(urls(2)...)
		require.Zero(t, time.Since(start))
		for i := range 50 {
			client.mustGet(fmt.Sprint(i))
		}
		require.Zero(t, loads(client), "a client should not run the getter")
		require.EqualValues(t, 50, loads(all...))
		require.EqualValues(t, 50, client.group.Stats.PeerLoads.Get())
		for _, p := range all {
			require.Len(t, p.node().Members(), 2, "a client should not be a member")
		}
	})
}

// A process that cannot reach any peer caches locally.
func TestWithoutPeers(t *testing.T) {
	for name, peers := range map[string][]string{
		"none":        {},
		"only self":   {urlOf(addrOf(0))},
		"dead peer":   {urlOf(addrOf(0)), urlOf(addrOf(1))},
		"invalid URL": {urlOf(addrOf(0)), "not a URL"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				p := newProcess(t, nw, urlOf(addrOf(0)), nil)
				for range 3 {
					p.mustGet("before")
				}
				require.EqualValues(t, 1, loads(p))
				before := p.node()
				p.pool.Set(peers...)
				synctest.Wait()
				require.Equal(
					t,
					len(peers) > 0,
					errors.Is(before.WaitReady(t.Context()), peercache.ErrClosed),
					"the standalone node should be closed once there are peers",
				)
				for range 5 {
					p.mustGet("k")
					time.Sleep(time.Second)
				}
				require.EqualValues(t, 2, loads(p))
				p.serve(p.pool)
				for range 500 {
					p.mustGet("k")
					time.Sleep(10 * time.Millisecond)
				}
				require.EqualValues(t, 2, loads(p), "the key was reloaded after the server started")
				require.NoError(t, p.pool.Err())
			})
		})
	}
}

// A live member stays in the cluster when other processes drop it from their
// peer lists. When it drops itself, it hands off its data and becomes a client.
func TestSetOmitsLivePeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		all := make([]*process, 3)
		for i := range all {
			all[i] = startProcess(t, nw, i, urls(3)...)
		}
		waitConverged(t, all...)
		const keys = 100
		for i := range keys {
			all[i%3].mustGet(fmt.Sprint(i))
		}
		time.Sleep(time.Second)
		for _, p := range all[:2] {
			p.pool.Set(urls(2)...)
		}
		time.Sleep(time.Minute)
		waitConverged(t, all...)

		all[2].pool.Set(urls(2)...)
		eventually(t, "member left", func() bool { return len(all[0].node().Members()) == 2 })
		for i := range keys {
			for _, p := range all {
				p.mustGet(fmt.Sprint(i))
			}
		}
		waitConverged(t, all[:2]...)
		require.EqualValues(t, keys, loads(all...), "the leaving member should have handed off its keys")
		require.Empty(t, all[2].node().Addr(), "the process should be a client")

		for _, p := range all {
			p.pool.Set(urls(3)...)
		}
		eventually(t, "member rejoined", func() bool { return len(all[0].node().Members()) == 3 })
		waitConverged(t, all...)
		for i := range keys {
			all[2].mustGet(fmt.Sprint(i))
		}
		require.EqualValues(t, keys, loads(all...))
	})
}

// Gets neither fail nor reload keys while a process switches between member and
// client.
func TestGetsDuringRoleChange(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		all := make([]*process, 3)
		for i := range all {
			all[i] = startProcess(t, nw, i, urls(3)...)
		}
		waitConverged(t, all...)
		const keys = 50
		for i := range keys {
			all[0].mustGet(fmt.Sprint(i))
		}
		time.Sleep(time.Second)
		ctx, stop := context.WithCancel(context.Background())
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			for i := 0; ctx.Err() == nil; i++ {
				all[2].mustGet(fmt.Sprint(i % keys))
				time.Sleep(time.Millisecond)
			}
		}()
		for range 3 {
			all[2].pool.Set(urls(2)...)
			eventually(t, "member left", func() bool { return len(all[0].node().Members()) == 2 })
			all[2].pool.Set(urls(3)...)
			all[2].pool.Set() // an empty list does not change the role
			eventually(t, "member rejoined", func() bool { return len(all[0].node().Members()) == 3 })
		}
		stop()
		<-ended
		require.EqualValues(t, keys, loads(all...))
	})
}

// A Get that is in flight during the first Set completes on the pool's new
// node.
func TestSetWhileLoading(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		p := newProcess(t, nw, urlOf(addrOf(0)), nil)
		release := make(chan struct{})
		g := p.r.newGroup("slow", 1<<20, GetterFunc(func(ctx context.Context, key string, dest Sink) error {
			select {
			case <-release:
				return dest.SetString(key)
			case <-ctx.Done():
				return ctx.Err()
			}
		}), GroupOptions{})
		got := make(chan string)
		go func() { got <- getString(t, g, "k") }()
		synctest.Wait()
		p.pool.Set(urls(2)...)
		time.Sleep(time.Second)
		close(release)
		require.Equal(t, "k", <-got)
	})
}
