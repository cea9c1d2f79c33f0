package membership

import (
	"context"
	"fmt"
	"slices"
	"strconv"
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
)

// skewDetectionTime is the time within which the members of a small cluster
// notice that a clock has become skewed or has been corrected.
const skewDetectionTime = 3 * time.Second

// waitSkewed waits until exactly the given running nodes report a skewed clock.
func waitSkewed(c *peercachetest.Cluster, want ...int) {
	c.WaitFor(fmt.Sprint("the skewed nodes are ", want), skewDetectionTime, func() bool {
		for i, n := range c.Nodes {
			if c.IsRunning(i) && n.Stats().ClockSkewed != slices.Contains(want, i) {
				return false
			}
		}
		return true
	})
}

// versionLead writes a key and returns how far its version is ahead of the true time.
func versionLead(t *testing.T, cache *peercache.Cache[string], key string) time.Duration {
	t.Helper()
	require.NoError(t, cache.Set(t.Context(), key, "v"))
	e, _, err := cache.LookupEntry(t.Context(), key)
	require.NoError(t, err)
	millis, err := strconv.ParseInt(e.Version.String()[:12], 16, 64)
	require.NoError(t, err)
	return time.Until(time.UnixMilli(millis))
}

var wrongClocks = []time.Duration{700 * time.Millisecond, -700 * time.Millisecond, time.Hour, -time.Hour}

func TestSmallClockSkewIsTolerated(t *testing.T) {
	long.Medium(t)
	for _, off := range []time.Duration{400 * time.Millisecond, -400 * time.Millisecond} {
		t.Run(off.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				clustertest.SetClock(c, 1, off)
				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgree())
				require.False(t, c.Nodes[1].Stats().ClockSkewed)
				c.Restart(1)
				clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
				require.False(t, c.Nodes[1].Stats().ClockSkewed)
			})
		})
	}
}

func TestWrongClockMovesNoShard(t *testing.T) {
	for _, off := range wrongClocks {
		t.Run(off.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3)
				views := c.Nodes[0].Stats().Views
				clustertest.SetClock(c.Cluster, 1, off)
				waitSkewed(c.Cluster, 1)
				require.Len(t, c.log.Matching("clock skew detected", "node-1"), 1)
				require.Contains(t, c.problems(0), "clock on node-1 is "+off.Abs().String())
				require.NoError(t, c.Nodes[1].WaitReady(t.Context()))
				lead := versionLead(t, c.caches[1], clustertest.KeyOf(c.Cluster, 1))
				require.Less(t, lead.Abs(), 10*time.Millisecond)

				clustertest.SetClock(c.Cluster, 1, max(min(off, 450*time.Millisecond), -450*time.Millisecond))
				time.Sleep(skewDetectionTime)
				require.True(t, c.Nodes[1].Stats().ClockSkewed, "the offset is only just below the threshold")
				clustertest.SetClock(c.Cluster, 1, 0)
				waitSkewed(c.Cluster)
				require.Equal(t, views, c.Nodes[0].Stats().Views)
				c.requireSessions(1)
			})
		})
	}
}

func TestWrongClockEvictsNothing(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const maxBytes = 4 << 20
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = maxBytes })
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{})[0]
		count := 0
		for ; cache.Stats().Bytes < maxBytes*7/10; count++ {
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(count), strings.Repeat("x", 950)))
		}
		clustertest.SetClock(c, 1, 700*time.Millisecond)
		time.Sleep(5 * time.Second)
		clustertest.SetClock(c, 1, 0)
		time.Sleep(5 * time.Second)
		require.Len(t, clustertest.Keys(t, cache), count)
	})
}

func TestWrongClockInPairSurvivesCrash(t *testing.T) {
	long.Medium(t)
	for _, off := range wrongClocks {
		for killed := range 2 {
			t.Run(fmt.Sprint(off, "/kill ", killed), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := newOverloadCluster(t, 2)
					clustertest.SetClock(c.Cluster, 0, off)
					if off > 0 { // The earlier clock wins.
						waitSkewed(c.Cluster, 0)
					} else {
						waitSkewed(c.Cluster, 1)
					}
					time.Sleep(5 * time.Second)
					c.Kill(killed)
					c.WaitAgree()
					waitSkewed(c.Cluster)
					c.requireSessions(1 - killed)
					require.Less(t, versionLead(t, c.caches[1-killed], "key").Abs(), time.Second)
				})
			})
		}
	}
}

// With one copy, any shard that moves without a transfer loses values.
func TestCorrectedClockLosesNothingWithOneCopy(t *testing.T) {
	long.Medium(t)
	for name, event := range map[string]func(c *overloadCluster){
		"join": func(c *overloadCluster) { c.Start(3) },
		"pause": func(c *overloadCluster) {
			c.Pause(2)
			time.Sleep(4 * time.Second)
			c.Resume(2)
		},
		"partition": func(c *overloadCluster) {
			c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
			time.Sleep(4 * time.Second)
			c.Network.HealAll()
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
				clustertest.SetClock(c.Cluster, 0, 2*time.Second)
				time.Sleep(5 * time.Second)
				clustertest.SetClock(c.Cluster, 0, 0)
				event(c)
				c.WaitAgree()
				c.requireSessions(1)
			})
		})
	}
}

// A node that starts with a wrong clock takes the time of the cluster. That includes the
// first node, as long as it has no data.
func TestStartWithWrongClock(t *testing.T) {
	long.Medium(t)
	for _, off := range append(wrongClocks, 30*time.Second) {
		for _, wrong := range []int{0, 2} {
			t.Run(fmt.Sprint(off, "/node ", wrong), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					skews := make([]time.Duration, 3)
					skews[wrong] = off
					c := clustertest.NewSkewedCluster(t, skews...)
					caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
					waitSkewed(c, wrong)
					for i, cache := range caches {
						require.Less(t, versionLead(t, cache, clustertest.KeyOf(c, i)).Abs(), 10*time.Millisecond)
					}
				})
			})
		}
	}
}

func TestClientWithWrongClock(t *testing.T) {
	long.Medium(t)
	for _, off := range wrongClocks {
		t.Run(off.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := clustertest.NewSkewedCluster(t, off, off) // A client always has the true time.
				client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{})
				for _, change := range writeCalls() {
					require.NoError(t, change.call(t.Context(), client, "key"), change.name)
				}
				require.InDelta(t, off, versionLead(t, client, "key"), float64(time.Second))
			})
		})
	}
}

// TestMajorityDecidesClockSkew steps three of five clocks together. The two
// unchanged nodes are then in the minority.
func TestMajorityDecidesClockSkew(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		for i := range 3 {
			clustertest.SetClock(c, i, 700*time.Millisecond)
		}
		waitSkewed(c, 3, 4)
	})
}

// Half of the clocks are wrong by an hour, and all members are replaced while they write.
func TestHalfOfClocksWrong(t *testing.T) {
	long.Test(t)
	for _, size := range []int{2, 4} {
		for _, off := range []time.Duration{time.Hour, -time.Hour} {
			for name, replace := range map[string]func(c *peercachetest.Cluster, i int){
				"restart": func(c *peercachetest.Cluster, i int) { c.Restart(i) },
				"leave": func(c *peercachetest.Cluster, i int) {
					c.Shutdown(i)
					time.Sleep(2 * time.Second)
					c.Start(i)
				},
			} {
				t.Run(fmt.Sprint(size, " members/", off, "/", name), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) { replaceWithWrongClocks(t, size, off, replace) })
				})
			}
		}
	}
}

func replaceWithWrongClocks(t *testing.T, size int, off time.Duration, replace func(*peercachetest.Cluster, int)) {
	c := newOverloadCluster(t, size)
	probe := newVersionProbe(t)
	probe.check(c.caches)
	for i := range size / 2 {
		clustertest.SetClock(c.Cluster, i, off)
	}
	time.Sleep(2 * time.Minute)
	probe.check(c.caches)
	for i := size - 1; i >= 0; i-- {
		writer := c.caches[(i+1)%size]
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() {
			for count := 0; ctx.Err() == nil; count++ {
				assert.NoError(t, writer.Set(t.Context(), fmt.Sprint("busy", count%20), "v"))
				time.Sleep(10 * time.Millisecond)
			}
		})
		replace(c.Cluster, i)
		c.caches[i] = clustertest.NewCache(t, c.Nodes[i], peercache.Options[string]{})
		c.WaitAgree()
		stop()
		wg.Wait()
		probe.check(c.caches)
		c.requireSessions(i)
	}
	for i := range size {
		clustertest.SetClock(c.Cluster, i, 0)
	}
	time.Sleep(skewDetectionTime)
	probe.check(c.caches)
	require.NoError(t, c.caches[0].Clear(t.Context()))
	require.Empty(t, clustertest.Keys(t, c.caches[1]))
}

// A versionProbe checks that the versions of some keys never go backwards.
type versionProbe struct {
	t        *testing.T
	versions map[string]peercache.Version
}

func newVersionProbe(t *testing.T) versionProbe {
	return versionProbe{t, make(map[string]peercache.Version)}
}

// check deletes the keys of the previous check by their tag, and writes them again.
func (p versionProbe) check(caches []*peercache.Cache[string]) {
	p.t.Helper()
	ctx := p.t.Context()
	require.NoError(p.t, caches[0].DeleteTag(ctx, "probe"))
	for i := range 20 {
		key := fmt.Sprint("probe", i)
		cache := caches[i%len(caches)]
		require.NoError(p.t, cache.Set(ctx, key, "v", peercache.IfAbsent(), peercache.WithTags("probe")))
		e, found, err := caches[(i+1)%len(caches)].LookupEntry(ctx, key)
		require.NoError(p.t, err)
		require.True(p.t, found)
		require.Positive(p.t, e.Version.Compare(p.versions[key]))
		p.versions[key] = e.Version
	}
}

// The first member has written values while its clock was an hour ahead. The members that join
// follow its versions.
func TestNewMembersFollowVersionsOfCluster(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := clustertest.NewSkewedCluster(t, time.Hour)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		probe := newVersionProbe(t)
		probe.check(caches)
		c.StartTogether(1, 2)
		c.WaitAgree()
		for _, n := range append(c.Nodes[1:3:3], c.StartClient()) {
			caches = append(caches, clustertest.NewCache(t, n, peercache.Options[string]{}))
		}
		probe.check(caches[1:])
	})
}

// A member starts with a wrong clock in a partition, and writes. No peer accepts its timestamps.
func TestLoneWrongClockIsRewound(t *testing.T) {
	long.Medium(t)
	for _, off := range []time.Duration{time.Hour, -time.Hour} {
		t.Run(off.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 2)
				c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
				clustertest.SetClock(c.Cluster, 2, off)
				lone := clustertest.NewCache(t, c.Start(2), peercache.Options[string]{})
				c.WaitAgreeAmong(c.Nodes[2])
				require.NoError(t, lone.SetMany(t.Context(), clustertest.PrefixedValues("key-", 30)))
				c.Network.HealAll()
				c.WaitAgree()
				time.Sleep(skewDetectionTime)
				require.Len(t, clustertest.Keys(t, lone), len(c.sessions)+30)
				requireWritable(t, append(c.caches, lone))
				require.Less(t, versionLead(t, lone, clustertest.KeyOf(c.Cluster, 2)).Abs(), time.Second)
			})
		})
	}
}

// Two of five clocks are ahead. No event may let these two members move the versions, which
// would also end every SourceLag period.
func TestMinorityOfClocksMovesNoVersion(t *testing.T) {
	long.Medium(t)
	for name, event := range map[string]func(c *peercachetest.Cluster){
		"restart": func(c *peercachetest.Cluster) { c.Restart(4) },
		"partition": func(c *peercachetest.Cluster) {
			c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3, 4))
			time.Sleep(5 * time.Second)
			c.Network.HealAll()
		},
	} {
		for _, off := range []time.Duration{4 * time.Second, 30 * time.Second, time.Hour} {
			t.Run(fmt.Sprint(name, "/", off), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := newOverloadCluster(t, 5)
					c.Network.DelayAll(5 * time.Millisecond)
					c.Network.Delay(c.Host(3), c.Host(4), 0) // The two members sample each other first.
					c.Network.Delay(c.Host(4), c.Host(3), 0)
					clustertest.SetClock(c.Cluster, 3, off)
					clustertest.SetClock(c.Cluster, 4, off)
					waitSkewed(c.Cluster, 3, 4)
					event(c.Cluster)
					time.Sleep(10 * time.Second)
					for i := range c.Nodes {
						require.Less(t, versionLead(t, c.caches[0], clustertest.KeyOf(c.Cluster, i)).Abs(), time.Second)
					}
				})
			})
		}
	}
}

// The versions of a cluster are ahead. Two new members that start while the last old member is
// paused must not outvote it.
func TestOldestMemberKeepsItsVersions(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := clustertest.NewSkewedCluster(t, 0)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		clustertest.SetClock(c, 0, time.Hour)
		probe := newVersionProbe(t)
		probe.check(caches)
		clustertest.SetClock(c, 0, 0)
		c.Pause(0)
		time.Sleep(time.Second)
		c.StartTogether(1, 2)
		time.Sleep(8 * time.Second)
		c.Resume(0)
		c.WaitAgree()
		time.Sleep(skewDetectionTime)
		probe.check(append(caches, clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{})))
	})
}

// A member reboots with a clock that is ahead, so the values in its snapshot seem to expire early.
func TestRebootWithWrongClockLosesNothing(t *testing.T) {
	long.Medium(t)
	for _, ttl := range []time.Duration{20 * time.Minute, time.Hour + time.Minute} {
		t.Run(ttl.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
				c := newOverloadCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.SnapshotDir = dirs[i] })
				require.NoError(t, c.caches[0].SetMany(t.Context(), c.sessions, peercache.WithTTL(ttl)))
				c.Shutdown(1)
				clustertest.SetClock(c.Cluster, 1, time.Hour)
				c.Start(1)
				time.Sleep(2 * time.Minute)
				c.requireSessions(0)
			})
		})
	}
}

// The versions are ahead of the corrected clock when the whole cluster restarts.
func TestSnapshotWithVersionsAheadIsLoaded(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		dir := t.TempDir()
		c := newOverloadCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.SnapshotDir = dir })
		clustertest.SetClock(c.Cluster, 0, time.Hour)
		probe := newVersionProbe(t)
		probe.check(c.caches)
		clustertest.SetClock(c.Cluster, 0, 0)
		c.Shutdown(0)
		c.caches[0] = clustertest.NewCache(t, c.Start(0), peercache.Options[string]{})
		c.requireSessions(0)
		probe.check(c.caches)
	})
}

func TestStatsReportClockOffsets(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		clustertest.SetClock(c, 1, 123*time.Millisecond)
		time.Sleep(5 * time.Second)
		require.Equal(t, 123*time.Millisecond, c.Nodes[0].Stats().Peers[0].ClockOffset)
		require.Equal(t, -123*time.Millisecond, c.Nodes[1].Stats().Peers[0].ClockOffset)
	})
}
