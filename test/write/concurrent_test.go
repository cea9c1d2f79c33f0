package write

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A writersCluster has three members and a client that writes concurrently.
type writersCluster struct {
	*peercachetest.Cluster
	members []*peercache.Cache[string]
	client  *peercache.Cache[string]
}

// newWritersCluster returns a cluster whose messages take the given time.
func newWritersCluster(t *testing.T, latency time.Duration) *writersCluster {
	c := &writersCluster{Cluster: peercachetest.NewCluster(t, 3)}
	c.members = clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
	c.client = clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{})
	time.Sleep(5 * time.Second) // Let the writes to previous owners end.
	for _, key := range clustertest.NumberedKeys("connect", 50) {
		require.NoError(t, c.client.Set(t.Context(), key, "v"))
	}
	c.Network.DelayAll(latency)
	return c
}

func (c *writersCluster) requests() (n int64) {
	for _, cache := range c.members {
		n += cache.Stats().ServerRequests
	}
	return n
}

// isOwner reports whether member i stores key.
func (c *writersCluster) isOwner(i int, key string) bool {
	return slices.ContainsFunc(c.Nodes[0].Owners(c.client.Name(), key), func(m peercache.Member) bool {
		return m.Addr == c.Addr(i)
	})
}

// runInBubble runs f in virtual time, as a subtest that is named after a parameter.
func runInBubble(t *testing.T, parameter time.Duration, f func(t *testing.T)) {
	t.Run(fmt.Sprint(parameter), func(t *testing.T) { clustertest.Bubble(t, f) })
}

// forEachAtOnce calls f concurrently for 1,000 keys, and waits for the calls.
func forEachAtOnce(f func(i int, key string)) {
	var wg sync.WaitGroup
	start := make(chan struct{})
	for i, key := range clustertest.NumberedKeys("key", 1000) {
		wg.Go(func() {
			<-start
			f(i, key)
		})
	}
	close(start)
	wg.Wait()
}

// TestConcurrentWritesGetTheirOwnResults also checks that concurrent writes do not wait
// for each other. At the higher latency, a goroutine takes over each write on its primary.
func TestConcurrentWritesGetTheirOwnResults(t *testing.T) {
	long.Medium(t)
	for _, latency := range []time.Duration{time.Millisecond, 40 * time.Millisecond} {
		runInBubble(t, latency, func(t *testing.T) {
			ctx := t.Context()
			c := newWritersCluster(t, latency)
			before := c.requests()
			start := time.Now()
			versions := make([]peercache.Version, 1000)
			forEachAtOnce(func(i int, key string) {
				assert.NoError(t, c.client.Set(ctx, key, "value of "+key, peercache.ReportVersion(&versions[i])))
			})
			require.Equal(t, 4*latency, time.Since(start))
			require.EqualValues(t, 1000, c.requests()-before)
			entries, err := c.client.LookupEntries(ctx, clustertest.NumberedKeys("key", 1000))
			require.NoError(t, err)
			for i, key := range clustertest.NumberedKeys("key", 1000) {
				require.Equal(t, "value of "+key, entries[key].Value)
				require.Equal(t, versions[i], entries[key].Version)
			}
		})
	}
}

// TestSmallWritesNeedNoGoroutine counts the requests that the members serve on goroutines
// while the primaries wait for their replicas. A goroutine takes over only a late write.
func TestSmallWritesNeedNoGoroutine(t *testing.T) {
	for latency, want := range map[time.Duration]int64{time.Millisecond: 0, peer.InlineTimeout: 1000} {
		runInBubble(t, latency, func(t *testing.T) {
			ctx := t.Context()
			c := newWritersCluster(t, latency)
			counters, err := peercache.New(c.StartClient(), "counters", peercache.Options[int64]{})
			require.NoError(t, err)
			for _, key := range clustertest.NumberedKeys("connect", 50) {
				require.NoError(t, counters.Set(ctx, key, 0))
			}
			serving := func() (n int64) {
				for _, node := range c.Nodes[:3] {
					n += clustertest.InternalsOf(node).Peers.Inbound.Serving.Load()
				}
				return n
			}
			longPolls := serving()
			time.AfterFunc(latency*5/2, func() { assert.Equal(t, want, serving()-longPolls) })
			forEachAtOnce(func(i int, key string) {
				var err error
				switch i % 4 {
				case 0:
					err = c.client.Set(ctx, key, "v")
				case 1:
					err = c.client.Delete(ctx, key)
				case 2:
					err = c.client.Set(ctx, key, "v", peercache.IfAbsent())
				default:
					_, err = peercache.Increment(ctx, counters, key, 1)
				}
				assert.NoError(t, err)
			})
		})
	}
}

// TestSetsOfOneKeyAreNotDelayed checks that a Set does not wait for the Sets before it.
func TestSetsOfOneKeyAreNotDelayed(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newWritersCluster(t, time.Millisecond)
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				start := time.Now()
				assert.NoError(t, c.client.Set(t.Context(), "k", "v"))
				assert.Equal(t, 4*time.Millisecond, time.Since(start))
			})
			time.Sleep(100 * time.Microsecond)
		}
		wg.Wait()
	})
}

// TestCancelledWriteDoesNotAffectOthers cancels a third of the writes at various
// times. The other writes must not be delayed, and a cancelled write must not
// overwrite its caller's next write.
func TestCancelledWriteDoesNotAffectOthers(t *testing.T) {
	long.Medium(t)
	const ms = time.Millisecond
	for _, after := range []time.Duration{0, 5 * ms, 15 * ms, 25 * ms, 35 * ms} {
		runInBubble(t, after, func(t *testing.T) {
			c := newWritersCluster(t, 10*time.Millisecond)
			forEachAtOnce(func(i int, key string) {
				if i%3 == 0 {
					ctx, cancel := context.WithCancel(t.Context())
					time.AfterFunc(after, cancel)
					start := time.Now()
					assert.ErrorIs(t, c.client.Set(ctx, key, "cancelled"), context.Canceled)
					assert.Equal(t, after, time.Since(start))
				}
				start := time.Now()
				assert.NoError(t, c.client.Set(t.Context(), key, "kept"))
				if i%3 != 0 {
					assert.LessOrEqual(t, time.Since(start), 41*ms)
				}
			})
			time.Sleep(5 * time.Second)
			c.Network.DelayAll(0)
			for _, key := range clustertest.NumberedKeys("key", 1000) {
				clustertest.RequireAll(t, key, "kept", c.members...)
			}
		})
	}
}

// TestConcurrentWritesKeepFailuresApart pauses a member. Only the writes that this member
// stores may wait for it, and only the callers with a short deadline may fail.
func TestConcurrentWritesKeepFailuresApart(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newWritersCluster(t, time.Millisecond)
		c.Pause(2)
		time.AfterFunc(400*time.Millisecond, func() { c.Resume(2) })
		forEachAtOnce(func(i int, key string) {
			timeout := []time.Duration{200 * time.Millisecond, 10 * time.Second}[i%2]
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			start := time.Now()
			err := c.client.Set(ctx, key, "v")
			switch {
			case !c.isOwner(2, key):
				assert.NoError(t, err)
				assert.Less(t, time.Since(start), 10*time.Millisecond)
			case timeout > time.Second:
				assert.NoError(t, err)
			default:
				timedOut := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, peercache.ErrPartialWrite)
				assert.True(t, timedOut, err)
			}
		})
	})
}

// TestStalledReplicaBlocksNoOtherWrites starts more writes than may be in flight to their
// primary, while their replica is paused.
func TestStalledReplicaBlocksNoOtherWrites(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newWritersCluster(t, time.Millisecond)
		stalled := clustertest.KeyOf(c.Cluster, 0, 2)
		healthy := clustertest.KeyOf(c.Cluster, 0, 1)
		c.Pause(2)
		var wg sync.WaitGroup
		for range 3 * peer.MaxCallsPerPeer / 2 {
			wg.Go(func() { assert.NoError(t, c.client.Set(t.Context(), stalled, "v")) })
		}
		time.Sleep(200 * time.Millisecond)
		start := time.Now()
		assert.NoError(t, c.client.Set(t.Context(), healthy, "v"))
		assert.Equal(t, 4*time.Millisecond, time.Since(start))
		c.Resume(2)
		wg.Wait()
	})
}

// TestConcurrentWritesFailOver kills a member at each stage of the writes.
func TestConcurrentWritesFailOver(t *testing.T) {
	long.Medium(t)
	const ms = time.Millisecond
	for _, after := range []time.Duration{5 * ms, 15 * ms, 25 * ms, 35 * ms} {
		runInBubble(t, after, func(t *testing.T) {
			c := newWritersCluster(t, 10*time.Millisecond)
			var killer sync.WaitGroup
			killer.Go(func() {
				time.Sleep(after)
				c.Kill(2)
			})
			forEachAtOnce(func(_ int, key string) { assert.NoError(t, c.client.Set(t.Context(), key, key)) })
			killer.Wait()
			c.Network.DelayAll(0)
			for _, key := range clustertest.NumberedKeys("key", 1000) {
				clustertest.RequireAll(t, key, key, c.members[:2]...)
			}
		})
	}
}

// TestRelayedWritesFollowPrimaryClock checks that the deadline of a relayed write is
// based on the clock of the primary, not on the clock of the relay.
func TestRelayedWritesFollowPrimaryClock(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{})[1]
		c.Network.DelayAll(time.Millisecond)
		time.Sleep(5 * time.Second)
		key := clustertest.KeyOf(c, 0, 2)
		c.Network.Cut(c.Host(1), c.Host(0))
		for range 10 {
			require.NoError(t, cache.Set(t.Context(), key, "before"))
			time.Sleep(time.Second)
		}
		c.Network.Host(c.Host(0)).SetSkew(500 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		require.NoError(t, cache.Set(ctx, key, "after"))
	})
}

// TestGetManyValuesAreIndependent checks that the values returned by GetMany do not
// share memory with the buffers that later calls reuse.
func TestGetManyValuesAreIndependent(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewCache(t, c.StartClient(), peercache.Options[[]byte]{})
		valueOf := func(key string) []byte { return slices.Repeat([]byte(key), 300) }
		var results []map[string][]byte
		for batch := range slices.Chunk(clustertest.NumberedKeys("key", 200), 20) {
			for _, key := range batch {
				require.NoError(t, cache.Set(ctx, key, valueOf(key), peercache.WithTags(key)))
			}
			values, err := cache.GetMany(ctx, batch)
			require.NoError(t, err)
			require.Len(t, values, len(batch))
			results = append(results, values)
		}
		for _, values := range results {
			for key, value := range values {
				require.Equal(t, valueOf(key), value)
			}
		}
	})
}

// TestConcurrentWritesSurviveTwoFailures cancels a third of the writes and kills a member at
// the same moment. Every caller then deletes its key or writes it again, and no
// abandoned write may take effect afterwards.
func TestConcurrentWritesSurviveTwoFailures(t *testing.T) {
	long.Medium(t)
	const ms = time.Millisecond
	for _, after := range []time.Duration{5 * ms, 15 * ms, 25 * ms, 35 * ms} {
		runInBubble(t, after, func(t *testing.T) {
			c := newWritersCluster(t, 10*ms)
			cancelled, cancel := context.WithCancel(t.Context())
			var killer sync.WaitGroup
			killer.Go(func() {
				time.Sleep(after)
				cancel()
				c.Kill(2)
			})
			forEachAtOnce(func(i int, key string) {
				if i%3 == 0 {
					assert.ErrorIs(t, c.client.Set(cancelled, key, "cancelled"), context.Canceled)
				}
				if i%2 == 0 {
					assert.NoError(t, c.client.Set(t.Context(), key, "kept"))
				} else {
					assert.NoError(t, c.client.Delete(t.Context(), key))
				}
			})
			killer.Wait()
			time.Sleep(10 * time.Second)
			want := make(map[string]string)
			for i, key := range clustertest.NumberedKeys("key", 1000) {
				if i%2 == 0 {
					want[key] = "kept"
				}
			}
			for _, cache := range c.members[:2] {
				got, err := cache.LookupMany(t.Context(), clustertest.NumberedKeys("key", 1000))
				require.NoError(t, err)
				require.Equal(t, want, got)
			}
		})
	}
}

// TestClearRemovesAbandonedWrites checks that a cancelled write cannot outlast a later
// Clear.
func TestClearRemovesAbandonedWrites(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newWritersCluster(t, 10*time.Millisecond)
		cancelled, cancel := context.WithCancel(t.Context())
		time.AfterFunc(5*time.Millisecond, cancel)
		var clearer sync.WaitGroup
		clearer.Go(func() {
			time.Sleep(6 * time.Millisecond)
			assert.NoError(t, c.client.Clear(t.Context()))
		})
		forEachAtOnce(func(i int, key string) {
			if i%2 == 0 {
				assert.ErrorIs(t, c.client.Set(cancelled, key, "cancelled"), context.Canceled)
			} else {
				assert.NoError(t, c.client.Set(t.Context(), key, "concurrent"))
			}
		})
		clearer.Wait()
		time.Sleep(5 * time.Second)
		for _, cache := range c.members {
			got, err := cache.LookupMany(t.Context(), clustertest.NumberedKeys("key", 1000))
			require.NoError(t, err)
			for key, value := range got {
				require.Equal(t, "concurrent", value, key)
			}
		}
	})
}
