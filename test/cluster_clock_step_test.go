package test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A writeCall is a named call to one of the Cache methods that write.
type writeCall struct {
	name string
	call func(ctx context.Context, cache *peercache.Cache[string], key string) error
}

func writeCalls() []writeCall {
	type ctx = context.Context
	type cache = *peercache.Cache[string]
	return []writeCall{
		{"Set", func(ctx ctx, c cache, key string) error { return c.Set(ctx, key, "v") }},
		{"SetMany", func(ctx ctx, c cache, key string) error {
			err := c.SetMany(ctx, map[string]string{key: "v", key + "'": "v", key + "''": "v"})
			var keys *peercache.KeysError
			if errors.As(err, &keys) {
				return keys.Errs[key]
			}
			return err
		}},
		{
			"IfAbsent",
			func(ctx ctx, c cache, key string) error { return c.Set(ctx, key+"-new", "v", peercache.IfAbsent()) },
		},
		{"Update", func(ctx ctx, c cache, key string) error {
			return clustertest.Err(c.Update(ctx, key, func(string, bool) (string, error) { return "v", nil }))
		}},
		{"Delete", func(ctx ctx, c cache, key string) error { return c.Delete(ctx, key) }},
		{"Clear", func(ctx ctx, c cache, _ string) error { return c.Clear(ctx) }},
	}
}

// requestsServed returns the total number of peer requests that the caches have
// served.
func requestsServed(all []*peercache.Cache[string]) (count int64) {
	for _, cache := range all {
		count += cache.Stats().ServerRequests
	}
	return count
}

// TestClockFarBehindFailsWritesWithSkewError checks that writes from a node
// whose clock is more than a minute behind fail after only a few requests, with
// an error that names the clock. The owners cannot interpret that node's
// deadlines.
func TestClockFarBehindFailsWritesWithSkewError(t *testing.T) {
	long.Test(t)
	for _, behind := range []time.Duration{61 * time.Second, 5 * time.Minute, time.Hour} {
		for _, known := range []bool{false, true} {
			for _, change := range writeCalls() {
				t.Run(fmt.Sprint(change.name, " ", behind, " known ", known), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						c := peercachetest.NewCluster(t, 4)
						c.Network.DelayAll(400 * time.Microsecond)
						all := clustertest.NewCaches(t, c, peercache.Options[string]{})
						key := clustertest.KeyOf(c, 0, 1)
						if !known {
							// Stop node 3 so that it can be restarted with a skewed clock.
							c.Vanish(3)
							c.WaitAgree()
						}
						clustertest.SetClock(c, 3, -behind)
						if known {
							waitTableMembers(c, skewDetectionTime, "node-0", "node-1", "node-2")
							time.Sleep(5 * time.Second)
						} else {
							c.Start(3)
							all[3] = clustertest.NewCache(t, c.Nodes[3], peercache.Options[string]{})
						}
						ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
						defer cancel()
						before := requestsServed(all)
						start := time.Now()
						err := change.call(ctx, all[3], key)
						require.ErrorIs(t, err, peercache.ErrUnavailable)
						require.ErrorContains(
							t,
							err,
							"the clock of node-3 (10.0.0.4:7600) is wrong: it is "+behind.String()+" behind",
						)
						require.LessOrEqual(t, requestsServed(all)-before, int64(20))
						require.Less(t, time.Since(start), time.Second)
						require.True(t, c.Nodes[3].Stats().ClockSkewed)
						require.InDelta(t, -behind, c.Nodes[3].Stats().ClockOffset, float64(time.Second))

						clustertest.SetClock(c, 3, 0)
						c.WaitAgree()
						require.NoError(
							t,
							change.call(ctx, all[3], key),
							"the write should succeed after the clock is corrected",
						)
					})
				})
			}
		}
	}
}

// TestClockUnderOneMinuteBehindCanWrite checks that a node whose clock is less
// than a minute behind can still write, by adopting the time of the owners'
// clocks.
func TestClockUnderOneMinuteBehindCanWrite(t *testing.T) {
	long.Test(t)
	for _, behind := range []time.Duration{3 * time.Second, 30 * time.Second, 59 * time.Second} {
		for _, change := range writeCalls() {
			t.Run(fmt.Sprint(change.name, " ", behind), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 4)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{})
					clustertest.SetClock(c, 3, -behind)
					waitTableMembers(c, skewDetectionTime, "node-0", "node-1", "node-2")
					for i := range 10 {
						require.NoError(t, change.call(t.Context(), all[3], fmt.Sprint("key-", i)))
					}
				})
			})
		}
	}
}

// startWriters runs every kind of write on each cache in a loop. The stop
// function ends the writes and returns their errors and the highest latency.
func startWriters(t *testing.T, all []*peercache.Cache[string]) (stop func() (failed []error, longest time.Duration)) {
	var mu sync.Mutex
	var errs []error
	var longest time.Duration
	stopped := make(chan struct{})
	var clients sync.WaitGroup
	for k, cache := range all {
		for j, change := range writeCalls() {
			every := 50 * time.Millisecond
			if change.name == "Clear" {
				every = 2 * time.Second // Clear is expensive, so call it less often.
			}
			clients.Go(func() {
				for i := 0; ; i++ {
					select {
					case <-stopped:
						return
					case <-time.After(every):
					}
					start := time.Now()
					err := change.call(t.Context(), cache, fmt.Sprint("key-", (7*k+3*j+i)%30))
					mu.Lock()
					longest = max(longest, time.Since(start))
					if err != nil && !errors.Is(err, peercache.ErrConflict) {
						errs = append(errs, fmt.Errorf("%s: %w", change.name, err))
					}
					mu.Unlock()
				}
			})
		}
	}
	return func() ([]error, time.Duration) {
		close(stopped)
		clients.Wait()
		return errs, longest
	}
}

// TestClockWithinMaxOffsetFailsNoWrites checks that no write fails when a
// member's clock jumps ahead by less than the maximum clock offset. Its
// timestamps must be accepted by all peers or by none, even if their own clocks
// differ slightly.
func TestClockWithinMaxOffsetFailsNoWrites(t *testing.T) {
	long.Test(t)
	for _, ahead := range []time.Duration{4990 * time.Millisecond, 10 * time.Second, 59990 * time.Millisecond} {
		for _, others := range []time.Duration{-40 * time.Millisecond, -400 * time.Millisecond} {
			t.Run(fmt.Sprint(ahead, " ", others), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 4)
					c.Network.DelayAll(200 * time.Microsecond)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{})
					clustertest.SetClock(c, 1, others)
					clustertest.SetClock(c, 2, others/2)
					stop := startWriters(t, all)
					time.Sleep(time.Second)
					clustertest.SetClock(c, 3, ahead)
					time.Sleep(5 * time.Second)
					clustertest.SetClock(c, 3, 0)
					time.Sleep(3 * time.Second)
					failed, longest := stop()
					require.Empty(t, failed)
					require.Less(t, longest, 1500*time.Millisecond)
				})
			})
		}
	}
}

// TestClockStepUnderLoad steps a node's clock and later corrects it while all
// nodes are writing. Writes may fail with a clock error while the node is still
// an owner, and must succeed again soon afterward.
func TestClockStepUnderLoad(t *testing.T) {
	long.Scale(t)
	steps := []time.Duration{
		-time.Hour, -61 * time.Second, -30 * time.Second, 30 * time.Second,
		61 * time.Second, 2 * time.Minute, time.Hour,
	}
	for _, step := range steps {
		for _, long := range []time.Duration{500 * time.Millisecond, 5 * time.Second} {
			t.Run(fmt.Sprint(step, " for ", long), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 4)
					c.Network.DelayAll(200 * time.Microsecond)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{})
					stop := startWriters(t, all)
					time.Sleep(time.Second)
					failed, _ := stop()
					require.Empty(t, failed)

					stop = startWriters(t, all)
					clustertest.SetClock(c, 3, step)
					time.Sleep(long)
					failed, _ = stop()
					if step > 0 {
						require.Empty(t, failed, "a forward clock step should not affect timestamps")
					}
					for _, err := range failed {
						t.Log(err)
						require.ErrorContains(t, err, "the clock of node-3")
					}
					requireWritable(t, all[:3], long > skewDetectionTime)

					clustertest.SetClock(c, 3, 0)
					c.WaitAgree()
					stop = startWriters(t, all)
					time.Sleep(3 * time.Second)
					failed, longest := stop()
					require.Empty(t, failed)
					require.Less(t, longest, time.Second)
					requireWritable(t, all, true)
				})
			})
		}
	}
}

// requireWritable writes keys through each cache in turn and checks that all
// caches see each write. It does nothing if good is false.
func requireWritable(t *testing.T, all []*peercache.Cache[string], good bool) {
	t.Helper()
	if !good {
		return
	}
	for i := range 30 {
		key := fmt.Sprint("key-", i)
		for k, cache := range all {
			value := fmt.Sprint("round-", k)
			require.NoError(t, cache.Set(t.Context(), key, value))
			clustertest.RequireAll(t, key, value, all...)
		}
		require.NoError(t, all[i%len(all)].Delete(t.Context(), key))
		_, held, err := all[(i+1)%len(all)].Lookup(t.Context(), key)
		require.NoError(t, err)
		require.False(t, held)
	}
}

// TestAllClocksStepTogether steps all clocks by the same amount, as happens
// when all nodes run on one machine. The nodes must keep accepting each other's
// timestamps, and new writes must replace the values written before the step.
func TestAllClocksStepTogether(t *testing.T) {
	long.Test(t)
	for _, step := range []time.Duration{-time.Hour, -2 * time.Minute, 2 * time.Minute} {
		t.Run(step.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				c.Network.DelayAll(200 * time.Microsecond)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				stop := startWriters(t, all)
				time.Sleep(2 * time.Second)
				for i := range 3 {
					clustertest.SetClock(c, i, step)
				}
				time.Sleep(3 * time.Second)
				failed, longest := stop()
				require.Empty(t, failed)
				require.Less(t, longest, time.Second)
				requireWritable(t, all, true)

				for i := range 4 {
					clustertest.SetClock(c, i, step)
				}
				late := clustertest.NewCache(t, c.Start(3), peercache.Options[string]{})
				c.WaitAgree()
				stop = startWriters(t, append(slices.Clone(all), late))
				time.Sleep(3 * time.Second)
				failed, _ = stop()
				require.Empty(t, failed)
				requireWritable(t, append(all, late), true)
			})
		})
	}
}
