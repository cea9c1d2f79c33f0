package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// These tests check that the statistics tell a caller that hangs up from a failure.

// hangUpAfter returns a context without a deadline that is canceled after d.
func hangUpAfter(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	time.AfterFunc(d, cancel)
	return ctx, cancel
}

// signals sums the statistics of the cache "things" and of the peers over all nodes. It omits
// the counters that are zero.
func signals(c *peercachetest.Cluster) map[string]int64 {
	sums := make(map[string]int64)
	add := func(name string, n int64) {
		if n != 0 {
			sums[name] += n
		}
	}
	for _, n := range c.Running() {
		s, _ := n.CacheStats("things")
		for _, r := range s.Requests {
			add(r.Op+" "+r.Result, r.Count)
		}
		add("misses", s.Misses)
		add("load canceled", s.LoadsCanceled)
		add("load error", s.LoadErrors)
		add("peer error", s.PeerErrors)
		add("partial write", n.Stats().PartialWrites)
		for _, p := range n.Stats().Peers {
			add("peer failure", p.Failures)
		}
	}
	return sums
}

// hungQuery waits for the end of ctx. Like the error of lib/pq, its error does not wrap the
// error of ctx.
func hungQuery(ctx context.Context) error {
	<-ctx.Done()
	return errors.New("canceling statement due to user request")
}

func TestStatsOfUnfinishedQueries(t *testing.T) {
	type cache = *peercache.Cache[string]
	reads := map[string]func(context.Context, cache, []string) error{
		"Get": func(ctx context.Context, c cache, keys []string) error {
			_, err := c.Get(ctx, keys[0])
			return err
		},
		"GetMany": func(ctx context.Context, c cache, keys []string) error {
			_, err := c.GetMany(ctx, keys)
			return err
		},
		"GetOrLoad": func(ctx context.Context, c cache, keys []string) error {
			_, err := c.GetOrLoad(ctx, keys[0], func(ctx context.Context) (string, error) { return "", hungQuery(ctx) })
			return err
		},
		"GetManyOrLoad": func(ctx context.Context, c cache, keys []string) error {
			_, err := c.GetManyOrLoad(ctx, keys, func(ctx context.Context, _ []string) (map[string]string, error) {
				return nil, hungQuery(ctx)
			})
			return err
		},
	}
	callers := []struct {
		name          string
		limit         func(context.Context, time.Duration) (context.Context, context.CancelFunc)
		after         time.Duration
		request, load string
	}{
		{"hang up", hangUpAfter, 100 * time.Millisecond, "get canceled", "load canceled"},
		{"hang up late", hangUpAfter, 3 * time.Second, "get canceled", "load error"},
		{"deadline", context.WithTimeout, 100 * time.Millisecond, "get error", "load error"},
	}
	for name, read := range reads {
		for _, caller := range callers {
			for _, maxLoads := range []int{0, 2} {
				t.Run(fmt.Sprint(name, "/", caller.name, "/MaxLoads ", maxLoads), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						c := peercachetest.NewCluster(t, 2)
						c.Network.DelayAll(time.Millisecond)
						opts := peercache.Options[string]{MaxLoads: maxLoads}
						if !strings.HasSuffix(name, "OrLoad") {
							opts.Load = func(ctx context.Context, _ string) (string, error) {
								return "", hungQuery(ctx)
							}
						}
						caches := clustertest.NewCaches(t, c, opts)
						clustertest.WaitGracePeriod(c)

						// There are enough calls for the nodes to cancel some of the abandoned loads.
						const calls = 200
						keysPerCall := 1
						if strings.Contains(name, "Many") {
							keysPerCall = 3
						}
						var wg sync.WaitGroup
						for i := range calls {
							wg.Go(func() {
								ctx, cancel := caller.limit(t.Context(), caller.after)
								defer cancel()
								keys := []string{fmt.Sprint("a", i), fmt.Sprint("b", i), fmt.Sprint("c", i)}
								require.Error(t, read(ctx, caches[0], keys[:keysPerCall]))
							})
						}
						wg.Wait()
						time.Sleep(time.Second)

						got := signals(c)
						require.Positive(t, got[caller.load])
						keys := int64(calls * keysPerCall)
						want := map[string]int64{caller.request: keys, "misses": keys, caller.load: got[caller.load]}
						require.Equal(t, want, got)
					})
				})
			}
		}
	}
}

func TestReportOfCanceledRead(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		ctx, cancel := hangUpAfter(t.Context(), time.Second)
		defer cancel()
		_, err := cache.GetOrLoad(ctx, "key", func(ctx context.Context) (string, error) { return "", hungQuery(ctx) })
		require.Error(t, err)

		r := c.Nodes[1].Report(t.Context(), report.Options{})
		total := r.Caches[0]
		total.Reads.Served = 0
		require.Equal(t, report.Reads{All: 1, Canceled: 1}, total.Reads)
		require.EqualValues(t, 1, total.Loads.Canceled)
		require.Zero(t, total.Loads.Failed)
	})
}

// A listed error of GetOrLoad, such as sql.ErrNoRows, is the source's answer.
func TestListedErrorIsNoFailedRequest(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		errNoRows := errors.New("no rows")
		c := peercachetest.NewCluster(t, 2)
		var wg sync.WaitGroup
		for _, cache := range clustertest.NewCaches(t, c, peercache.Options[string]{Errors: []error{errNoRows}}) {
			wg.Go(func() {
				_, err := cache.GetOrLoad(t.Context(), "key", func(context.Context) (string, error) {
					time.Sleep(10 * time.Millisecond)
					return "", errNoRows
				})
				require.ErrorIs(t, err, errNoRows)
			})
		}
		wg.Wait()
		require.Equal(t, map[string]int64{"get absent": 2, "misses": 2}, signals(c))
	})
}

func TestStatsOfWrites(t *testing.T) {
	type cache = *peercache.Cache[int64]
	writes := []struct {
		name, op string
		call     func(context.Context, cache, string) error
	}{
		{"Set", "set", func(ctx context.Context, c cache, key string) error { return c.Set(ctx, key, 1) }},
		{"SetMany", "set", func(ctx context.Context, c cache, key string) error {
			return c.SetMany(ctx, map[string]int64{key: 1})
		}},
		{"Increment", "set", func(ctx context.Context, c cache, key string) error {
			_, err := peercache.Increment(ctx, c, key, 1)
			return err
		}},
		{"Delete", "delete", func(ctx context.Context, c cache, key string) error { return c.Delete(ctx, key) }},
		{"DeleteTag", "delete_tag", func(ctx context.Context, c cache, _ string) error {
			return c.DeleteTag(ctx, "a", "b")
		}},
		{"Clear", "clear", func(ctx context.Context, c cache, _ string) error { return c.Clear(ctx) }},
	}
	for _, w := range writes {
		for _, owners := range [][]int{{0, 1}, {1, 2}} {
			t.Run(fmt.Sprint(w.name, "/primary ", owners[0]), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3)
					cache := clustertest.NewCaches(t, c, peercache.Options[int64]{})[0]
					key := clustertest.KeyOf(c, owners...)
					c.Network.DelayAll(5 * time.Millisecond)
					require.NoError(t, w.call(t.Context(), cache, key))

					ctx, cancel := hangUpAfter(t.Context(), 7*time.Millisecond)
					defer cancel()
					require.ErrorIs(t, w.call(ctx, cache, key), context.Canceled)
					time.Sleep(time.Second)
					require.Equal(t, map[string]int64{w.op + " ok": 1, w.op + " canceled": 1}, signals(c))

					// An owner that does not respond before the deadline is still blamed.
					c.Pause(1)
					ctx, cancel = context.WithTimeout(t.Context(), 200*time.Millisecond)
					defer cancel()
					require.Error(t, w.call(ctx, cache, key))
					time.Sleep(time.Second)
					got := signals(c)
					require.EqualValues(t, 1, got[w.op+" error"], got)
					if w.name != "Increment" || owners[0] == 1 { // An unprepared increment is not partial.
						require.Positive(t, got["partial write"]+got["peer failure"], got)
					}
				})
			})
		}
	}
}

// Increments that wait for a replica together are no partial writes if their callers hang up.
func TestCanceledIncrementsAreNotPartial(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[int64]{})
		key := clustertest.KeyOf(c, 0, 1)
		c.Network.DelayAll(5 * time.Millisecond)
		var wg sync.WaitGroup
		for i := range 90 {
			wg.Go(func() {
				ctx, cancel := hangUpAfter(t.Context(), time.Duration(1+i%29)*time.Millisecond)
				defer cancel()
				_, _ = peercache.Increment(ctx, caches[i%3], key, 1)
			})
			time.Sleep(time.Millisecond)
		}
		wg.Wait()
		time.Sleep(time.Second)
		got := signals(c)
		delete(got, "set ok")
		require.Equal(t, map[string]int64{"set canceled": got["set canceled"]}, got)
	})
}

// A write that this node refuses to send is a failed request too.
func TestRefusedWritesAreCounted(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 2 })
		c.StartTogether(0, 1)
		c.WaitAgree()
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		c.Kill(1)
		time.Sleep(clustertest.FailureDetectionTime)
		require.ErrorIs(t, cache.Set(t.Context(), "key", "value"), peercache.ErrUnavailable)
		require.Equal(t, map[string]int64{"set error": 1}, signals(c))
	})
}

// The cache's loader goes on after its callers have left. Its success is an error if a caller has
// timed out, unless another caller was still waiting.
func TestStatsOfLateLoads(t *testing.T) {
	for name, tt := range map[string]struct {
		hangUpAfter []time.Duration
		errors      int64
	}{
		"hang up":         {[]time.Duration{time.Second}, 0},
		"hang up late":    {[]time.Duration{4 * time.Second}, 1},
		"another is left": {[]time.Duration{4 * time.Second, time.Minute}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				source := &clustertest.Source{Delay: 5 * time.Second}
				c := peercachetest.NewCluster(t, 1)
				cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{Load: source.Load})
				for _, d := range tt.hangUpAfter {
					ctx, cancel := hangUpAfter(t.Context(), d)
					defer cancel()
					go cache.Get(ctx, "key")
				}
				time.Sleep(6 * time.Second)
				require.Equal(t, tt.errors, cache.Stats().LoadErrors)
				require.Equal(t, 1-tt.errors, cache.Stats().LoadsOK)
				clustertest.RequireAll(t, "key", "value of key", cache)
				require.EqualValues(t, 1, source.Calls.Load())
			})
		})
	}
}

// A member is not to blame for a request that was sent just before its deadline.
func TestRequestWithoutTimeIsNoPeerFailure(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{})[0]
		key := clustertest.KeyOf(c, 1, 2)
		require.NoError(t, cache.Set(t.Context(), key, "value"))
		c.Network.DelayAll(2 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		_, _, err := cache.Lookup(ctx, key)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		time.Sleep(time.Second)
		require.Equal(t, map[string]int64{"set ok": 1, "get error": 1, "misses": 1}, signals(c))
	})
}
