package load

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A concurrencyMeter records the peak number of loaders working at the same
// time.
type concurrencyMeter struct{ working, peak atomic.Int64 }

func (s *concurrencyMeter) work(ctx context.Context, d time.Duration) {
	now := s.working.Add(1)
	defer s.working.Add(-1)
	for peak := s.peak.Load(); now > peak && !s.peak.CompareAndSwap(peak, now); peak = s.peak.Load() {
	}
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

// TestMaxLoads loads 10,000 keys on three nodes, each with two levels of nested
// loads in another cache. All loads must succeed without any node exceeding
// MaxLoads and the spare slot for loaders that continue after a nested read.
func TestMaxLoads(t *testing.T) {
	long.Test(t)
	const limit, keys = 10, 10_000
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxLoads = limit })
		meters := make([]concurrencyMeter, 3)
		orders := make([]*peercache.Cache[string], 3)
		for i, n := range c.Nodes {
			var users *peercache.Cache[string]
			users, err := peercache.New(n, "users", peercache.Options[string]{
				LoadTimeout: 5 * time.Minute,
				Load: func(ctx context.Context, key string) (string, error) {
					meters[i].work(ctx, time.Millisecond)
					if group, ok := strings.CutPrefix(key, "user-"); ok {
						if _, err := users.Get(ctx, "group-"+group); err != nil {
							return "", err
						}
						meters[i].work(ctx, time.Millisecond)
					}
					return key, nil
				},
			})
			require.NoError(t, err)
			orders[i], err = peercache.New(n, "orders", peercache.Options[string]{
				LoadTimeout: 5 * time.Minute,
				MaxLoads:    limit - 2,
				Load: func(ctx context.Context, key string) (string, error) {
					if _, err := users.Get(ctx, "user-"+key); err != nil {
						return "", err
					}
					meters[i].work(ctx, 20*time.Millisecond)
					return key, nil
				},
			})
			require.NoError(t, err)
		}
		var wg sync.WaitGroup
		for k := range keys {
			wg.Go(func() {
				v, err := orders[k%3].Get(ctx, fmt.Sprint(k))
				if err != nil || v != fmt.Sprint(k) {
					t.Errorf("%d: %q, %v", k, v, err)
				}
			})
		}
		wg.Wait()
		for i := range meters {
			require.LessOrEqual(t, meters[i].peak.Load(), int64(limit+1), "node %d", i)
			require.GreaterOrEqual(t, meters[i].peak.Load(), int64(limit-2), "node %d", i)
			s := orders[i].Stats()
			require.Positive(t, s.LoadsQueued)
			require.Zero(t, s.LoadsWaiting)
		}
	})
}

// TestMaxLoadsPerCache checks that a LoadMany call takes one slot, that a load
// fails if it is queued for too long, and that a hanging loader loses its slot
// after a minute.
func TestMaxLoadsPerCache(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1)
		stuck := make(chan struct{})
		defer close(stuck)
		things, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{
			MaxLoads: 1, LoadTimeout: time.Second,
			Load: func(context.Context, string) (string, error) {
				<-stuck
				return "", nil
			},
			LoadMany: func(_ context.Context, keys []string) (map[string]string, error) {
				values := make(map[string]string)
				for _, key := range keys {
					values[key] = "value of " + key
				}
				return values, nil
			},
		})
		require.NoError(t, err)
		values, err := things.GetMany(ctx, []string{"a", "b", "c"})
		require.NoError(t, err)
		require.Len(t, values, 3)
		require.Zero(t, things.Stats().LoadsQueued)

		_, err = things.Get(ctx, "hangs")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		start := time.Now()
		_, err = things.Get(ctx, "waits")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "MaxLoads")
		require.Equal(t, time.Second, time.Since(start))
		require.EqualValues(t, 3, things.Stats().LoadsQueued, "one load, and a direct query for each Get")
		time.Sleep(time.Minute)
		values, err = things.GetMany(ctx, []string{"d", "e"})
		require.NoError(t, err)
		require.Len(t, values, 2)
	})
}

// TestMaxLoadsWithNestedReload checks that a loader does not deadlock on
// MaxLoads when it reads a key that must be reloaded because the stored value
// has a different type.
func TestMaxLoadsWithNestedReload(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.MaxLoads = 1 })
		numbers, err := peercache.New(c.Nodes[0], "users", peercache.Options[int]{})
		require.NoError(t, err)
		require.NoError(t, numbers.SetMany(ctx, map[string]int{"u": 7, "w": 8, "x": 9}))
		require.NoError(t, numbers.Close())
		load := func(_ context.Context, key string) (string, error) { return key, nil }
		users, err := peercache.New(c.Nodes[0], "users", peercache.Options[string]{Load: load})
		require.NoError(t, err)
		orders, err := peercache.New(
			c.Nodes[0],
			"orders",
			peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
				if key == "many" {
					v, err := users.GetMany(ctx, []string{"w", "x"})
					return v["w"] + v["x"], err
				}
				return users.Get(ctx, key)
			}},
		)
		require.NoError(t, err)
		for key, want := range map[string]string{"u": "u", "many": "wx"} {
			v, err := orders.Get(ctx, key)
			require.NoError(t, err)
			require.Equal(t, want, v)
		}
	})
}

// TestMaxLoadsReacquiresSlotAfterNestedTimeout checks that a loader gets its
// slot back before it continues after a nested read, even if that read timed
// out.
func TestMaxLoadsReacquiresSlotAfterNestedTimeout(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.MaxLoads = 2
			}
		})
		c.WaitAgree()
		slow := make([]*peercache.Cache[string], 2)
		for i, n := range c.Nodes {
			var err error
			slow[i], err = peercache.New(
				n,
				"things",
				peercache.Options[string]{Load: (&clustertest.Source{Delay: time.Minute}).Load},
			)
			require.NoError(t, err)
		}
		hangs := clustertest.KeyOf(c, 1)
		var s concurrencyMeter
		orders, err := peercache.New(
			c.Nodes[0],
			"orders",
			peercache.Options[string]{
				LoadTimeout: 10 * time.Minute,
				Load: func(ctx context.Context, key string) (string, error) {
					s.work(ctx, 10*time.Millisecond)
					brief, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
					defer cancel()
					_, _ = slow[0].Get(brief, hangs)
					s.work(ctx, time.Second)
					return key, nil
				},
			},
		)
		require.NoError(t, err)
		var keys []string
		for i := 0; len(keys) < 30; i++ {
			if k := fmt.Sprint("o", i); c.Nodes[0].Owners("orders", k)[0] == c.Nodes[0].Self() {
				keys = append(keys, k)
			}
		}
		for _, k := range keys {
			go orders.Get(ctx, k)
		}
		time.Sleep(time.Minute)
		require.EqualValues(t, 2+1, s.peak.Load(), "MaxLoads and the spare slot")
	})
}

// TestMaxLoadsPrioritizesNestedLoads checks that a queued load moves to the
// front of the queue as soon as another load waits for it.
func TestMaxLoadsPrioritizesNestedLoads(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.MaxLoads = 1 })
		users, err := peercache.New(
			c.Nodes[0],
			"users",
			peercache.Options[string]{Load: (&clustertest.Source{Delay: time.Second}).Load},
		)
		require.NoError(t, err)
		orders, err := peercache.New(c.Nodes[0], "orders", peercache.Options[string]{Load: users.Get})
		require.NoError(t, err)
		go users.Get(ctx, "first")
		synctest.Wait()
		// Put the key in the middle of the queue, where it would be served late
		// in both FIFO and LIFO order.
		for i := range 100 {
			if i == 50 {
				go users.Get(ctx, "last")
			}
			go users.Get(ctx, fmt.Sprint(i))
			synctest.Wait()
		}
		time.Sleep(900 * time.Millisecond)
		start := time.Now()
		_, err = orders.Get(ctx, "last")
		require.NoError(t, err)
		require.Less(t, time.Since(start), 5*time.Second)
	})
}
