package network

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const mbit = 1_000_000 / 8 // one Mbit/s, in bytes per second

// newSlowCluster starts n nodes, waits until writes are no longer replicated to
// previous owners, and then applies the given rate and delay to all links.
func newSlowCluster(
	t *testing.T,
	n, rate int,
	delay time.Duration,
	mutate ...func(i int, cfg *peercache.Config),
) *peercachetest.Cluster {
	c := peercachetest.NewCluster(t, n, mutate...)
	time.Sleep(2 * time.Second)
	c.Network.RateAll(rate)
	c.Network.DelayAll(delay)
	return c
}

// TestLargeSetOverSlowLinks writes a value that takes longer to transmit than
// any idle timeout. The write must succeed from any node, with or without a
// deadline. The value must not be sent twice, or to a member that does not own
// it.
func TestLargeSetOverSlowLinks(t *testing.T) {
	long.Test(t)
	for _, link := range []struct {
		rate, size, from int
		delay            time.Duration
		bounded          bool
	}{
		{32 * mbit, 12 << 20, 0, 0, true},
		{32 * mbit, 12 << 20, 0, 50 * time.Millisecond, false},
		{32 * mbit, 12 << 20, 1, 0, false},
		{32 * mbit, 12 << 20, 2, 50 * time.Millisecond, true},
		{32 * mbit, 12 << 20, 2, 0, false},
		{8 * mbit, 12 << 20, 2, 20 * time.Millisecond, true},
		{8 * mbit, 12 << 20, 1, 20 * time.Millisecond, false},
	} {
		t.Run(fmt.Sprintf("%+v", link), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newSlowCluster(t, 3, link.rate, link.delay)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1)
				value := clustertest.LargeValue(link.size, 1)
				once := time.Duration(float64(link.size) / float64(link.rate) * float64(time.Second))
				ctx := t.Context()
				if link.bounded {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, 3*once)
					defer cancel()
				}
				before := bytesSent(c)
				start := time.Now()
				require.NoError(t, all[link.from].Set(ctx, key, value))
				hops := 1.0
				if link.from != 0 {
					hops = 2
				}
				require.InDelta(t, hops*once.Seconds(), time.Since(start).Seconds(), 0.3*once.Seconds()+1)
				if link.rate >= 32*mbit {
					require.Less(
						t,
						bytesSent(c)-before,
						int64((hops+0.3)*float64(link.size)),
						"the value should be sent over each link once",
					)
				}
				for i := range all {
					clustertest.RequireLarge(t, all[i], key, value)
				}
			})
		})
	}
}

// bytesSent returns the total number of bytes that the running nodes have sent
// to their peers.
func bytesSent(c *peercachetest.Cluster) (bytes int64) {
	for _, n := range c.Running() {
		for _, p := range n.Stats().Peers {
			bytes += p.BytesOut
		}
	}
	return bytes
}

// TestConcurrentLargeSetsDoNotTimeOut checks that large writes that are queued
// behind each other on one link do not time out and get resent.
func TestConcurrentLargeSetsDoNotTimeOut(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 30 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		c.Network.RateAll(200 * mbit)
		const size, count = 9 << 20, 12
		var wg sync.WaitGroup
		before := bytesSent(c)
		keys := clustertest.KeysOf(c, count, 0, 1)
		for i, key := range keys {
			wg.Go(func() {
				require.NoError(t, all[1+i%2].Set(t.Context(), key, clustertest.LargeValue(size, uint64(i))))
			})
		}
		wg.Wait()
		require.Less(t, bytesSent(c)-before, int64(22*size*count/10))
		for i, key := range keys {
			clustertest.RequireLarge(t, all[2], key, clustertest.LargeValue(size, uint64(i)))
		}
	})
}

// TestLargeGetsOverSlowLinks checks that a large reply counts as a response
// from its first byte. A slow transfer must not trigger a hedged read or a
// reload, and reads queued behind it must not time out.
func TestLargeGetsOverSlowLinks(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const size, count = 6 << 20, 5
		var mu sync.Mutex
		loads := make(map[string]int) // guarded by mu
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
				mu.Lock()
				defer mu.Unlock()
				loads[key]++
				return clustertest.LargeValue(size, uint64(len(key))) + key, nil
			}},
		)
		time.Sleep(2 * time.Second)
		keys := clustertest.KeysOf(c, count, 0, 1)
		read := func(from int) {
			var wg sync.WaitGroup
			for _, key := range keys {
				wg.Go(func() {
					clustertest.RequireLarge(t, all[from], key, clustertest.LargeValue(size, uint64(len(key)))+key)
				})
			}
			wg.Wait()
		}
		c.Network.RateAll(32 * mbit)
		read(2) // The primary loads the values and replicates them during this read.
		time.Sleep(time.Minute)
		before := bytesSent(c)
		hedges := c.Nodes[3].Stats().Hedges
		start := time.Now()
		read(3)
		require.InDelta(t, float64(count*size)/(32*mbit), time.Since(start).Seconds(), 1)
		for _, key := range keys {
			mu.Lock()
			require.Equal(t, 1, loads[key])
			mu.Unlock()
		}
		require.Equal(t, hedges, c.Nodes[3].Stats().Hedges)
		require.Less(t, bytesReceived(c.Nodes[3]), int64(count*size*11/10))
		require.Less(t, bytesSent(c)-before, int64(1<<20))

		// If the primary pauses in the middle of a reply, the read fails over
		// to the replica.
		c.Network.RateAll(0)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, clustertest.LargeValue(size, 9)))
		}
		time.Sleep(2 * time.Second)
		c.Network.RateAll(32 * mbit)
		time.AfterFunc(time.Second, func() { c.Pause(0) })
		start = time.Now()
		clustertest.RequireLarge(t, all[2], keys[0], clustertest.LargeValue(size, 9))
		require.Less(t, time.Since(start), 4*time.Second)
		c.Resume(0)
	})
}

// bytesReceived returns the number of bytes that n has received on its outbound
// connections.
func bytesReceived(n *peercache.Node) (bytes int64) {
	for _, p := range n.Stats().Peers {
		bytes += p.BytesIn
	}
	return bytes
}

// TestLargeHandoffOverSlowLinks checks that shard transfers to a joining member
// and from a leaving member do not time out as long as they make progress.
func TestLargeHandoffOverSlowLinks(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		// With fewer keys, too little data might change owners.
		const size, count = 10 << 20, 18
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range count {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(size, uint64(i))))
		}
		c.Network.RateAll(6 * mbit)
		c.Start(2)
		start := time.Now()
		c.WaitFor("the joiner is active", 5*time.Minute, func() bool {
			return c.Nodes[2].Self().State == peercache.MemberActive
		})
		require.Greater(t, time.Since(start), 45*time.Second, "the transfer was too fast for the test to be meaningful")
		require.True(t, clustertest.InternalsOf(c.Nodes[2]).Synced())
		all = append(all, clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{}))
		c.WaitAgree()
		time.Sleep(2 * time.Second)
		start = time.Now()
		c.Shutdown(0)
		require.Greater(t, time.Since(start), 35*time.Second, "the transfer was too fast for the test to be meaningful")
		c.Kill(1)
		c.WaitAgree()
		c.Network.RateAll(0)
		for i := range count {
			clustertest.RequireLarge(t, all[2], fmt.Sprint(i), clustertest.LargeValue(size, uint64(i)))
		}
	})
}

// TestAbandonedLargeWriteIsNotApplied stalls a large write until its
// coordinator fails over to another owner. When the rest of the stalled request
// finally arrives, it must not overwrite a later write to the key.
func TestAbandonedLargeWriteIsNotApplied(t *testing.T) {
	long.Test(t)
	for cut := 2960 * time.Millisecond; cut <= 3200*time.Millisecond; cut += 40 * time.Millisecond {
		t.Run(cut.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newSlowCluster(t, 3, 32*mbit, 20*time.Millisecond)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1)
				time.AfterFunc(cut, func() { c.Network.Cut(c.Host(2), c.Host(0)) })
				require.NoError(t, all[2].Set(t.Context(), key, clustertest.LargeValue(12<<20, 1)))
				require.NoError(t, all[1].Set(t.Context(), key, "later"))
				c.Network.HealAll()
				time.Sleep(10 * time.Second)
				clustertest.RequireAll(t, key, "later", all...)
			})
		})
	}
}
