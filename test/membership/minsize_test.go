package membership

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// highestCounts records the highest acknowledged count of each key.
type highestCounts struct {
	mu     sync.Mutex
	counts map[string]int64
}

// raise records count, and returns the highest count of key so far.
func (h *highestCounts) raise(key string, count int64) int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.counts[key] = max(h.counts[key], count)
	return h.counts[key]
}

// TestCountNeverFallsWithMinClusterSize cuts off two of five members, while all members
// keep counting.
func TestCountNeverFallsWithMinClusterSize(t *testing.T) {
	long.Medium(t)
	writes := map[string]func(context.Context, *peercache.Cache[int64], string) (int64, error){
		"Increment": func(ctx context.Context, c *peercache.Cache[int64], key string) (int64, error) {
			e, err := peercache.Increment(ctx, c, key, 1)
			return e.Value, err
		},
		"Update": func(ctx context.Context, c *peercache.Cache[int64], key string) (int64, error) {
			return c.Update(ctx, key, func(old int64, _ bool) (int64, error) { return old + 1, nil })
		},
	}
	for name, write := range writes {
		// The short partition heals while the members are still removing each other.
		for _, p := range []partitionKind{
			{6 * time.Second, true}, {6 * time.Second, false}, {2200 * time.Millisecond, false},
		} {
			t.Run(fmt.Sprintf("%s/%+v", name, p), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) { countAcrossPartition(t, write, p) })
			})
		}
	}
}

type partitionKind struct {
	Length   time.Duration
	Rejected bool // whether connections are rejected instead of hanging
}

func countAcrossPartition(
	t *testing.T, write func(context.Context, *peercache.Cache[int64], string) (int64, error), p partitionKind,
) {
	c := peercachetest.NewCluster(t, 5, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 3 })
	caches := clustertest.NewCaches(t, c, peercache.Options[int64]{})
	c.Network.DelayAll(time.Millisecond)
	majority := c.Hosts(0, 1, 2)
	minority := c.Hosts(3, 4)
	setPartition := func(on bool) {
		for _, a := range majority {
			for _, b := range minority {
				switch {
				case p.Rejected:
					c.Network.Resets(a, b, on)
				case on:
					c.Network.Cut(a, b)
				default:
					c.Network.Heal(a, b)
				}
			}
		}
	}
	inMajority := func(m peercache.Member) bool { return m.Addr != c.Addr(3) && m.Addr != c.Addr(4) }

	highest := highestCounts{counts: make(map[string]int64)}
	start := time.Now()
	var wg sync.WaitGroup
	for k := range 24 {
		key := fmt.Sprint("counter-", k)
		owners := c.Nodes[0].Owners(caches[0].Name(), key)
		if !slices.ContainsFunc(owners, inMajority) {
			continue // The majority has no copy of this key.
		}
		for i, cache := range caches {
			// The majority stops writing some keys early, so that a write that was
			// committed on the other side would have the highest version.
			rests := i < 3 && k%3 == 0
			wg.Go(func() {
				for ; time.Since(start) < p.Length+5*time.Second; time.Sleep(time.Duration(40+k+i) * time.Millisecond) {
					if at := time.Since(start); rests && at > 1500*time.Millisecond && at < p.Length+4*time.Second {
						continue
					}
					before := highest.raise(key, 0)
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					count, err := write(ctx, cache, key)
					cancel()
					if err == nil && !assert.Greater(t, count, before, "%s of %v through member %d at %v",
						key, owners, i, time.Since(start)) {
						return
					}
					if err == nil {
						highest.raise(key, count)
					}
				}
			})
		}
	}
	time.Sleep(time.Second)
	setPartition(true)
	time.Sleep(p.Length)
	setPartition(false)
	wg.Wait()
	for key := range highest.counts {
		assert.NoError(t, clustertest.Err(write(t.Context(), caches[4], key)))
	}
}
