package cache

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// clientHost is the address of the node created by Cluster.StartClient.
const clientHost = "10.255.0.1"

// setLinkDelay delays all traffic between node i and host by d, in both
// directions.
func setLinkDelay(c *peercachetest.Cluster, i int, host string, d time.Duration) {
	c.Network.Delay(c.Host(i), host, d)
	c.Network.Delay(host, c.Host(i), d)
}

// The hedge delay adapts to a peer with consistently high latency, and the
// number of hedges stays within the rate limit.
func TestHedgeRateIsLimited(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{DisableNearLeases: true})
		keys := clustertest.KeysOf(c, 100, 0, 1)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "value"))
		}
		setLinkDelay(c, 0, c.Host(2), 40*time.Millisecond)
		const reads = 5000
		var last time.Duration
		for i := range reads {
			start := time.Now()
			clustertest.RequireAll(t, keys[i%len(keys)], "value", all[2])
			last = time.Since(start)
			time.Sleep(time.Millisecond)
		}
		stats := c.Nodes[2].Stats()
		t.Log(stats.Hedges, "hedges for", reads, "reads")
		require.LessOrEqual(t, stats.Hedges, int64(reads/50+1))
		require.Equal(t, 80*time.Millisecond, last, "the hedge delay should have adapted to the latency")
		for _, p := range stats.Peers {
			if p.Name == c.Nodes[0].Self().Name {
				require.Equal(t, 80*time.Millisecond, p.Latency)
				require.Greater(t, p.HedgeDelay, 80*time.Millisecond)
				require.False(t, p.Unresponsive)
			}
		}
	})
}

// Reads stay fast while the primary is unresponsive, regardless of their
// number, and do not exceed the hedge rate limit.
func TestManyReadsWithUnresponsivePrimary(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{DisableNearLeases: true})
		keys := clustertest.KeysOf(c, 500, 0, 1)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "value"))
			clustertest.RequireAll(t, key, "value", all[2])
		}
		c.Pause(0)
		var wg sync.WaitGroup
		longest := make([]time.Duration, 4*len(keys))
		for i := range longest {
			wg.Go(func() {
				start := time.Now()
				v, err := all[2].Get(t.Context(), keys[i%len(keys)])
				longest[i] = time.Since(start)
				if err != nil || v != "value" {
					t.Error(v, err)
				}
			})
			time.Sleep(time.Millisecond / 2)
		}
		wg.Wait()
		t.Log("longest", slices.Max(longest))
		require.LessOrEqual(t, slices.Max(longest), 100*time.Millisecond)
		stats := c.Nodes[2].Stats()
		require.LessOrEqual(t, stats.Hedges, int64((len(keys)+len(longest))/50+1))
		for _, p := range stats.Peers {
			if p.Name == c.Nodes[0].Self().Name {
				require.Positive(t, p.UnresponsiveCount)
			}
		}
		c.Resume(0)
	})
}

// Requests beyond the limit for a slow peer are queued, and their timeout error
// names the cause. Requests to other peers are not affected.
func TestRequestsInFlightAreBounded(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: time.Minute}
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load, LoadTimeout: time.Hour})
		const beyond = 100
		keys := clustertest.KeysOf(c, peer.MaxCallsPerPeer+beyond, 0)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		var wg sync.WaitGroup
		errs := make([]error, len(keys))
		for i, key := range keys {
			if i == peer.MaxCallsPerPeer {
				synctest.Wait()
				ctx, cancel = context.WithTimeout(t.Context(), 3*time.Second)
				defer cancel()
			}
			wg.Go(func() { _, errs[i] = all[2].Get(ctx, key) })
		}
		time.Sleep(time.Second)
		other := clustertest.KeyOf(c, 1)
		require.NoError(t, all[1].Set(t.Context(), other, "value"))
		start := time.Now()
		clustertest.RequireAll(t, other, "value", all[2])
		require.Less(t, time.Since(start), 100*time.Millisecond)
		for _, p := range c.Nodes[2].Stats().Peers {
			if p.Name == c.Nodes[0].Self().Name {
				require.GreaterOrEqual(t, p.Requests, len(keys))
			}
		}
		wg.Wait()
		rejected := 0
		for _, err := range errs {
			require.ErrorIs(t, err, context.DeadlineExceeded)
			e := fmt.Sprint(err)
			if errors.Is(err, peercache.ErrUnavailable) {
				rejected++
				require.Contains(t, e, "requests to "+c.Addr(0)+" reached")
			}
		}
		require.Equal(t, beyond, rejected)
		require.LessOrEqual(t, all[0].Stats().Loads, int64(peer.MaxCallsPerPeer))
	})
}

// p99Latency reads keys from several goroutines and returns the 99th percentile
// latency.
func p99Latency(t *testing.T, cache *peercache.Cache[string], keys []string, callers, reads int) time.Duration {
	var mu sync.Mutex
	var took []time.Duration
	var wg sync.WaitGroup
	for i := range callers {
		wg.Go(func() {
			for k := range reads {
				start := time.Now()
				if v, err := cache.Get(t.Context(), keys[(i*reads+k*7)%len(keys)]); err != nil || v != "value" {
					t.Error(v, err)
				}
				d := time.Since(start)
				mu.Lock()
				took = append(took, d)
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	slices.Sort(took)
	return took[len(took)*99/100]
}

func TestReadsAvoidSlowPeer(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{ReadReplicas: true, DisableNearLeases: true})
		keys := make([]string, 300)
		for i := range keys {
			keys[i] = fmt.Sprint("key-", i)
			require.NoError(t, all[i%4].Set(t.Context(), keys[i], "value"))
		}
		cache := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{ReadReplicas: true})
		c.Network.DelayAll(time.Millisecond)
		p99Latency(t, cache, keys, 8, 100)
		healthy := p99Latency(t, cache, keys, 8, 500)
		setLinkDelay(c, 1, clientHost, 3*time.Millisecond)
		p99Latency(t, cache, keys, 8, 100) // let the client detect the slow peer
		slow := p99Latency(t, cache, keys, 8, 500)
		t.Log("healthy", healthy, "with one slow peer", slow)
		require.LessOrEqual(t, slow, healthy*3/2)
		setLinkDelay(c, 1, clientHost, time.Millisecond)
		p99Latency(t, cache, keys, 8, 500) // let the client detect the recovery
		const rounds = 4
		before := all[1].Stats().ServerRequests
		for range rounds {
			p99Latency(t, cache, keys, 8, 500)
			time.Sleep(time.Second)
		}
		require.Greater(
			t,
			all[1].Stats().ServerRequests-before,
			int64(rounds*8*500/8),
			"the recovered peer should receive reads again",
		)
	})
}

// A miss on a replica neither reports the key as absent nor loads it a second
// time.
func TestReplicaMissFallsBackToPrimary(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := new(clustertest.Source)
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load, ReadReplicas: true})
		keys := clustertest.KeysOf(c, 50, 0, 1)
		for range 5 {
			for _, key := range keys {
				clustertest.RequireAll(t, key, "value of "+key, all[2])
				_, ok, err := all[2].Lookup(t.Context(), key)
				require.NoError(t, err)
				require.True(t, ok)
			}
			require.EqualValues(t, len(keys), src.Calls.Load())
			time.Sleep(time.Second)
		}
		// An acknowledged delete is visible regardless of which owner serves
		// the read.
		for _, key := range keys {
			require.NoError(t, all[0].Delete(t.Context(), key))
			_, ok, err := all[2].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.False(t, ok)
		}
		require.Positive(t, all[1].Stats().ServerRequests)
		c.Kill(1)
		for _, key := range keys {
			clustertest.RequireAll(t, key, "value of "+key, all[2])
		}
		require.EqualValues(t, 2*len(keys), src.Calls.Load())
	})
}

// Reads go to the owner in the caller's zone, unless that owner becomes much
// slower than the other owners.
func TestReadsPreferLocalZone(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		zones := []string{"a", "b", "a", "b"}
		c := peercachetest.NewCluster(t, 4, func(i int, cfg *peercache.Config) { cfg.Zone = zones[i] })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{ReadReplicas: true, DisableNearLeases: true})
		c.Network.DelayAll(time.Millisecond)
		var keys []string
		for i := 0; len(keys) < 100; i++ { // Collect keys that node 0 does not own.
			if o := clustertest.OwnersOf(c, fmt.Sprint("key-", i)); !slices.Contains(o, 0) {
				keys = append(keys, fmt.Sprint("key-", i))
			}
		}
		for _, key := range keys {
			require.NoError(t, all[1].Set(t.Context(), key, "value"))
		}
		read := func() (served [4]int64) {
			for i := range served {
				served[i] = -all[i].Stats().ServerRequests
			}
			p99Latency(t, all[0], keys, 1, 1000)
			for i := range served {
				served[i] += all[i].Stats().ServerRequests
			}
			return served
		}
		read()
		served := read()
		require.GreaterOrEqual(t, served[2], int64(950), "%v", served)
		setLinkDelay(c, 2, c.Host(0), 20*time.Millisecond)
		read()
		served = read()
		require.LessOrEqual(t, served[2], int64(100), "%v", served)
	})
}

// When one key receives 90% of the reads, both ReadReplicas and the near cache
// reduce the load on its primary.
func TestHotKey(t *testing.T) {
	long.Test(t)
	const nodes, reads = 5, 1000
	run := func(opts peercache.Options[string]) (hottest, all int64) {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, nodes)
			caches := clustertest.NewCaches(t, c, opts)
			c.Network.DelayAll(time.Millisecond)
			keys := make([]string, 100)
			for i := range keys {
				keys[i] = fmt.Sprint("key-", i)
				require.NoError(t, caches[0].Set(t.Context(), keys[i], "value"))
			}
			var wg sync.WaitGroup
			for i, cache := range caches {
				wg.Go(func() {
					for k := range reads {
						key := keys[0]
						if k%10 == 0 {
							key = keys[(k/10+i)%len(keys)]
						}
						if _, err := cache.Get(t.Context(), key); err != nil {
							t.Error(err)
						}
						time.Sleep(time.Millisecond)
					}
				})
			}
			wg.Wait()
			for _, cache := range caches {
				served := cache.Stats().ServerRequests
				hottest = max(hottest, served)
				all += served
			}
		})
		t.Log("requests served by the hottest of", nodes, "members:", hottest, "total:", all)
		return hottest, all
	}
	plain, _ := run(peercache.Options[string]{DisableNearLeases: true})
	spread, _ := run(peercache.Options[string]{ReadReplicas: true, DisableNearLeases: true})
	_, near := run(peercache.Options[string]{NearTTL: 200 * time.Millisecond})
	require.LessOrEqual(t, spread, plain*2/3)
	require.LessOrEqual(t, near, plain/4)
}
