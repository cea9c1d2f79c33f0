package membership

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
			if keys, ok := errors.AsType[*peercache.KeysError](err); ok {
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

// TestClockFarBehindCanWrite checks every kind of write on a node whose clock has been set
// back, either before or after its start.
func TestClockFarBehindCanWrite(t *testing.T) {
	long.Test(t)
	for _, behind := range []time.Duration{3 * time.Second, 61 * time.Second, time.Hour} {
		for _, restarts := range []bool{false, true} {
			t.Run(fmt.Sprint(behind, " restarts ", restarts), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 4)
					c.Network.DelayAll(400 * time.Microsecond)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{})
					clustertest.SetClock(c, 3, -behind)
					if restarts {
						c.Vanish(3)
						c.WaitAgree()
						all[3] = clustertest.NewCache(t, c.Start(3), peercache.Options[string]{})
					}
					for _, change := range writeCalls() {
						for i := range 10 {
							require.NoError(t, change.call(t.Context(), all[3], fmt.Sprint("key-", i)), change.name)
						}
					}
					waitSkewed(c, 3)
					require.InDelta(t, -behind, c.Nodes[3].Stats().ClockOffset, float64(time.Second))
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
// nodes are writing. No write may fail.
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
					clustertest.SetClock(c, 3, step)
					time.Sleep(long)
					clustertest.SetClock(c, 3, 0)
					time.Sleep(3 * time.Second)
					failed, longest := stop()
					require.Empty(t, failed)
					require.Less(t, longest, time.Second)
					requireWritable(t, all)
				})
			})
		}
	}
}

// requireWritable writes keys through each cache in turn and checks that all
// caches see each write.
func requireWritable(t *testing.T, all []*peercache.Cache[string]) {
	t.Helper()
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
				requireWritable(t, all)

				for i := range 4 {
					clustertest.SetClock(c, i, step)
				}
				late := clustertest.NewCache(t, c.Start(3), peercache.Options[string]{})
				c.WaitAgree()
				stop = startWriters(t, append(slices.Clone(all), late))
				time.Sleep(3 * time.Second)
				failed, _ = stop()
				require.Empty(t, failed)
				requireWritable(t, append(all, late))
			})
		})
	}
}
