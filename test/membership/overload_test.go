package membership

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// An overloadCluster is a cluster with a cache of sessions, which must not get lost.
type overloadCluster struct {
	*peercachetest.Cluster
	t        *testing.T
	log      clustertest.LogRecorder
	caches   []*peercache.Cache[string]
	sessions map[string]string
}

func newOverloadCluster(t *testing.T, size int, mutate ...func(int, *peercache.Config)) *overloadCluster {
	c := &overloadCluster{t: t, sessions: clustertest.PrefixedValues("session", 200)}
	withLog := func(_ int, cfg *peercache.Config) { cfg.Logger = c.log.Logger() }
	c.Cluster = peercachetest.NewCluster(t, size, append(mutate, withLog)...)
	c.Network.DelayAll(200 * time.Microsecond)
	c.caches = clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
	require.NoError(t, c.caches[0].SetMany(t.Context(), c.sessions))
	return c
}

func (c *overloadCluster) overload(i int, gap time.Duration) (stop func()) {
	return clustertest.Overload(c.t, c.Cluster, i, gap)
}

// overloadOf returns the state of member i as seen by member by.
func (c *overloadCluster) overloadOf(i, by int) report.Overload {
	peers := c.Nodes[by].Stats().Peers
	return peers[slices.IndexFunc(peers, func(p peercache.PeerStats) bool { return p.Addr == c.Addr(i) })].Overload
}

func (c *overloadCluster) waitAside(i, by int) {
	c.t.Helper()
	c.WaitFor("the member has stepped aside", clustertest.StepAsideTime, func() bool {
		return c.overloadOf(i, by) == report.SteppedAside
	})
}

func (c *overloadCluster) requireSessions(via int) {
	c.t.Helper()
	for key, want := range c.sessions {
		clustertest.RequireAll(c.t, key, want, c.caches[via])
	}
}

func (c *overloadCluster) problems(by int) (text string) {
	for _, p := range c.Nodes[by].Report(c.t.Context(), report.Options{}).Problems {
		text += p.What + "\n"
	}
	return text
}

type keyCall func(ctx context.Context, key string) error

// callsOf returns one call of each kind. The keys are few, so that the members share them.
func callsOf(cache *peercache.Cache[string], counters, linear *peercache.Cache[int64]) map[string]keyCall {
	increment := func(n int64, _ bool) (int64, error) { return n + 1, nil }
	return map[string]keyCall{
		"Set":       func(ctx context.Context, key string) error { return cache.Set(ctx, "set"+key, "v") },
		"Delete":    func(ctx context.Context, key string) error { return cache.Delete(ctx, "row"+key) },
		"DeleteTag": func(ctx context.Context, key string) error { return cache.DeleteTag(ctx, "tag"+key) },
		"Lookup": func(ctx context.Context, key string) error {
			_, _, err := cache.Lookup(ctx, "set"+key)
			return err
		},
		"GetOrLoad": func(ctx context.Context, key string) error {
			return clustertest.Err(cache.GetOrLoad(ctx, "row"+key, func(context.Context) (string, error) {
				time.Sleep(10 * time.Millisecond)
				return "v", nil
			}, peercache.WithTags("tag"+key)))
		},
		"Update": func(ctx context.Context, key string) error {
			return clustertest.Err(counters.Update(ctx, key, increment))
		},
		"Increment": func(ctx context.Context, key string) error {
			return clustertest.Err(peercache.Increment(ctx, counters, key, 1))
		},
		"Clear":        func(ctx context.Context, _ string) error { return counters.Clear(ctx) },
		"Linearizable": func(ctx context.Context, key string) error { return linear.Set(ctx, key, 1) },
	}
}

func TestOverloadedMemberDoesNotDelayOthers(t *testing.T) {
	long.Medium(t)
	for _, size := range []int{3, 7} {
		for _, gap := range []time.Duration{100 * time.Millisecond, 800 * time.Millisecond} {
			t.Run(fmt.Sprintf("%d members/%v", size, gap), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) { callBesideOverloadedMember(t, size, gap) })
			})
		}
	}
}

func callBesideOverloadedMember(t *testing.T, size int, gap time.Duration) {
	c := newOverloadCluster(t, size, clustertest.WithConsensus)
	counters := make([]*peercache.Cache[int64], size)
	linear := make([]*peercache.Cache[int64], size)
	for i, n := range c.Nodes {
		var err error
		counters[i], err = peercache.New(n, "counters", peercache.Options[int64]{})
		require.NoError(t, err)
		linear[i], err = peercache.New(n, "linear", peercache.Options[int64]{Consistency: peercache.Linearizable})
		require.NoError(t, err)
	}
	for _, n := range c.Nodes {
		require.NoError(t, n.WaitReady(t.Context()))
	}
	leader := c.Nodes[0].ConsensusStats().Leader
	sick := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool { return n.Addr() == leader.Addr })
	healthy := (sick + 1) % size

	c.overload(sick, gap)
	start := time.Now()
	var wg sync.WaitGroup
	for _, i := range []int{sick, healthy, (sick + size - 1) % size} {
		for name, call := range callsOf(c.caches[i], counters[i], linear[i]) {
			wg.Go(func() {
				for ; time.Since(start) < clustertest.ReliefTime+3*time.Second; time.Sleep(110 * time.Millisecond) {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					began := time.Now()
					err := call(ctx, fmt.Sprint(rand.N(5)))
					cancel()
					if i != sick && began.Sub(start) >= clustertest.ReliefTime {
						assert.NoError(t, err, name)
						assert.Less(t, time.Since(began), 100*time.Millisecond, name)
					}
				}
			})
		}
	}
	c.waitOverload(sick, report.SteppedAside, clustertest.StepAsideTime)
	wg.Wait()
	c.requireSessions(healthy)
}

func TestOverloadedMemberStepsAsideAndReturns(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newOverloadCluster(t, 3)
		require.NoError(t, c.caches[0].Set(ctx, "tagged", "old", peercache.WithTags("tag")))
		clustertest.RequireAll(t, "tagged", "old", c.caches...)
		c.requireSessions(0)
		stop := c.overload(0, 200*time.Millisecond)
		c.waitAside(0, 1)
		time.Sleep(2 * time.Second)

		stats := c.Nodes[0].Stats()
		require.Equal(t, report.SteppedAside, stats.Overload)
		require.Zero(t, stats.ShardsOwned)
		done, cancel := context.WithCancel(ctx)
		cancel()
		require.NoError(t, c.Nodes[0].WaitReady(done), "the member stays ready")
		require.Len(t, c.log.Matching("process is overloaded; node owns no shards", "node-0", "copies_left=2"), 1)
		require.Len(t, c.log.Matching("peer is overloaded", "node-0"), 2)
		require.Equal(t, "node-0 is overloaded and has given up its shards\n", c.problems(1))

		// The member misses these changes, but reads from the healthy members.
		for key := range c.sessions {
			c.sessions[key] = "new"
		}
		require.NoError(t, c.caches[1].SetMany(ctx, c.sessions))
		require.NoError(t, c.caches[1].DeleteTag(ctx, "tag"))
		clustertest.RequireAll(t, "session0", "new", c.caches[0])
		require.ErrorIs(t, clustertest.Err(c.caches[0].Get(ctx, "tagged")), peercache.ErrNotFound)
		require.NoError(t, c.caches[0].Set(ctx, "own", "v"))

		awaitReturn := func() time.Duration {
			return c.WaitFor("the member has returned", time.Minute, func() bool { return c.overloadOf(0, 1) == "" })
		}
		stop()
		require.InDelta(t, 17, awaitReturn().Seconds(), 1)
		c.requireSessions(0)
		require.ErrorIs(t, clustertest.Err(c.caches[0].Get(ctx, "tagged")), peercache.ErrNotFound)
		c.WaitAgree()
		require.NotZero(t, c.Nodes[0].Stats().ShardsOwned)
		clustertest.RequireOwnersAgree(t, c.Cluster)

		stop = c.overload(0, 200*time.Millisecond)
		c.waitAside(0, 1)
		stop()
		require.InDelta(t, 32, awaitReturn().Seconds(), 1, "a relapse doubles the wait")
	})
}

func TestSpikeMovesNoShard(t *testing.T) {
	long.Medium(t)
	for _, tc := range []struct{ size, overloaded int }{{2, 2}, {3, 2}, {3, 3}, {7, 4}, {7, 7}} {
		t.Run(fmt.Sprintf("%d of %d", tc.overloaded, tc.size), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, tc.size)
				views := c.Nodes[0].Stats().Views
				var stops []func()
				for i := range tc.overloaded {
					stops = append(stops, c.overload(i, time.Duration(150+20*i)*time.Millisecond))
					time.Sleep(100 * time.Millisecond)
				}
				time.Sleep(15 * time.Second)
				require.Equal(t, report.NoSpareMembers, c.Nodes[0].Stats().Overload)
				require.Len(t, c.log.Matching("must keep its shards", "too few", "node-0"), 1)
				for _, stop := range stops {
					stop()
					time.Sleep(500 * time.Millisecond)
				}
				time.Sleep(10 * time.Second)
				require.Equal(t, views, c.Nodes[0].Stats().Views)
				require.Empty(t, c.Nodes[0].Stats().Overload)
			})
		})
	}
}

// TestTwoOwnersStepAside checks that the shards of which both members are the only owners
// stay readable, and that a third member has to stay.
func TestTwoOwnersStepAside(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 7)
		c.Network.DelayAll(5 * time.Millisecond) // Each round trip takes a gap.
		c.overload(0, 800*time.Millisecond)
		c.overload(1, 800*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		c.waitOverload(1, report.HandingOff, clustertest.StepAsideTime)
		// The new owners must not report a miss while they wait for the only copies.
		var wg sync.WaitGroup
		for i := 2; i < 7; i++ {
			wg.Go(func() { c.readSessions(i) })
		}
		wg.Wait()
		c.waitOverload(0, report.SteppedAside, time.Minute)
		c.waitOverload(1, report.SteppedAside, time.Minute)
		c.requireSessions(6)
		c.overload(2, 600*time.Millisecond)
		time.Sleep(15 * time.Second)
		require.Equal(t, report.NoSpareMembers, c.overloadOf(2, 6))
		require.Contains(t, c.problems(6), "node-2 is overloaded and delays the other members")
	})
}

func TestOverloadedMemberKeepsOnlyCopy(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		c.overload(0, 200*time.Millisecond)
		time.Sleep(clustertest.StepAsideTime)
		require.Equal(t, report.OnlyCopy, c.overloadOf(0, 1))
	})
}

func TestSteppingAsideEvictsNoWrittenValue(t *testing.T) {
	long.Medium(t)
	const maxBytes = 4 << 20
	value := clustertest.LargeValue(950, 1)
	for name, tc := range map[string]struct {
		sessions  int // of about 1 KiB; each member holds two thirds of them
		options   peercache.Options[string]
		fillStore bool  // whether loaded values of another cache fill the store
		smallest  int64 // MaxBytes of one healthy member
		want      report.Overload
	}{
		"plenty of room":   {sessions: 1500, want: report.SteppedAside},
		"nearly full":      {sessions: 3500, want: report.NoSpareMemory},
		"one small member": {sessions: 1200, smallest: maxBytes * 4 / 10, want: report.NoSpareMemory},
		"near the cache's size": {
			sessions: 1000, options: peercache.Options[string]{MaxBytes: 1 << 20}, want: report.NoSpareMemory,
		},
		"within MinBytes": {
			sessions: 1000, options: peercache.Options[string]{MinBytes: 2 << 20}, fillStore: true,
			want: report.SteppedAside,
		},
		"near MinBytes": {
			sessions: 1000, options: peercache.Options[string]{MinBytes: 1 << 20}, fillStore: true,
			want: report.NoSpareMemory,
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3, func(i int, cfg *peercache.Config) {
					cfg.MaxBytes = maxBytes
					if i == 2 && tc.smallest != 0 {
						cfg.MaxBytes = tc.smallest
					}
				})
				var sessions, pages *peercache.Cache[string]
				for _, n := range c.Nodes {
					var err error
					sessions, err = peercache.New(n, "sessions", tc.options)
					require.NoError(t, err)
					pages, err = peercache.New(n, "pages", peercache.Options[string]{
						Load: func(context.Context, string) (string, error) { return value, nil },
					})
					require.NoError(t, err)
				}
				for i := range tc.sessions {
					require.NoError(t, sessions.Set(t.Context(), fmt.Sprint(i), value))
				}
				for i := 0; tc.fillStore && i < 6000; i++ {
					require.NoError(t, clustertest.Err(pages.Get(t.Context(), fmt.Sprint(i))))
				}
				require.Len(t, clustertest.Keys(t, sessions), tc.sessions)
				stop := c.overload(0, 200*time.Millisecond)
				time.Sleep(clustertest.StepAsideTime)
				require.Equal(t, tc.want, c.overloadOf(0, 1))
				stop()
				require.Len(t, clustertest.Keys(t, sessions), tc.sessions)
			})
		})
	}
}

// TestNobodyWaitsForAsideMember checks the claims and turns of a member that has stepped aside.
func TestNobodyWaitsForAsideMember(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newOverloadCluster(t, 3)
		stop := c.overload(0, 200*time.Millisecond)
		c.waitAside(0, 1)
		stop()
		time.Sleep(2 * time.Second)
		slowly := func(d time.Duration) func(context.Context) (string, error) {
			return func(context.Context) (string, error) {
				time.Sleep(d)
				return "v", nil
			}
		}
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { assert.NoError(t, clustertest.Err(c.caches[0].GetOrLoad(ctx, "row", slowly(time.Second)))) })
		time.Sleep(10 * time.Millisecond)
		start := time.Now()
		require.NoError(t, clustertest.Err(c.caches[1].GetOrLoad(ctx, "row", slowly(0))))
		require.Less(t, time.Since(start), 10*time.Millisecond)

		// The first write of this Update conflicts, which would let it keep its turn.
		wg.Go(func() {
			assert.NoError(t, clustertest.Err(c.caches[0].Update(ctx, "shared", func(string, bool) (string, error) {
				return slowly(150 * time.Millisecond)(ctx)
			})))
		})
		time.Sleep(100 * time.Millisecond)
		require.NoError(t, c.caches[1].Set(ctx, "shared", "v"))
		time.Sleep(100 * time.Millisecond)
		start = time.Now()
		require.NoError(t, c.caches[1].Touch(ctx, "shared", time.Hour))
		require.Less(t, time.Since(start), 10*time.Millisecond)
	})
}

// fillSessions creates a protected cache on members with 4 MiB each. The returned function
// adds sessions of about 1 KiB.
func fillSessions(c *overloadCluster) (cache *peercache.Cache[string], add func(count int)) {
	for _, n := range c.Nodes {
		require.NoError(c.t, n.SetMaxBytes(4<<20))
		var err error
		cache, err = peercache.New(n, "sessions", peercache.Options[string]{MinBytes: 2 << 20})
		require.NoError(c.t, err)
	}
	next := 0
	value := strings.Repeat("x", 950)
	return cache, func(count int) {
		for range count {
			require.NoError(c.t, cache.Set(c.t.Context(), fmt.Sprint(next), value))
			next++
			time.Sleep(10 * time.Millisecond)
		}
	}
}

func TestAsideMemberReturnsWhenDataGrows(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		sessions, add := fillSessions(c)
		add(1500)
		stop := c.overload(0, 200*time.Millisecond)
		c.waitAside(0, 1)
		add(2300)
		require.Equal(t, report.NoSpareMemory, c.overloadOf(0, 1))
		stop()
		require.Len(t, clustertest.Keys(t, sessions), 3800)
	})
}

// A member normally keeps the shards that it has lost for 30 seconds. A nearly full member
// must drop them earlier, or a new member would not prevent evictions.
func TestFullMemberDropsLostShards(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct {
		sessions int
		drops    bool
	}{"plenty of room": {500, false}, "nearly full": {2700, true}} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 2)
				sessions, add := fillSessions(c)
				add(tc.sessions)
				require.EqualValues(t, tc.sessions, sessions.Stats().Entries)
				c.Start(2)
				time.Sleep(20 * time.Second)
				require.Equal(t, tc.drops, sessions.Stats().Entries < int64(tc.sessions))
				require.Len(t, clustertest.Keys(t, sessions), tc.sessions)
			})
		})
	}
}

// TestSteppingAsideLeavesRoomForALoss has enough room for the shards of one member, but
// not of two.
func TestSteppingAsideLeavesRoomForALoss(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 4)
		sessions, add := fillSessions(c)
		add(3500)
		stop := c.overload(0, 200*time.Millisecond)
		time.Sleep(clustertest.StepAsideTime)
		c.Shutdown(1)
		stop()
		require.Len(t, clustertest.Keys(t, sessions), 3500)
	})
}

func TestMinClusterSizeWithAsideMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 3 })
		c.overload(0, 200*time.Millisecond)
		time.Sleep(clustertest.StepAsideTime)
		c.Vanish(2)
		for i := range 30 {
			require.NoError(t, c.caches[1].Set(t.Context(), fmt.Sprint(i), "v"))
			time.Sleep(200 * time.Millisecond)
		}
	})
}
