package test

import (
	"fmt"
	"slices"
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

// TestLinearizableReadsFailOverQuickly checks that another owner serves
// linearizable reads when an owner is killed or paused, well before the Raft
// group removes the failed member.
func TestLinearizableReadsFailOverQuickly(t *testing.T) {
	long.Medium(t)
	for name, fault := range map[string]func(c *peercachetest.Cluster){
		"killed":  func(c *peercachetest.Cluster) { c.Kill(0) },
		"stopped": func(c *peercachetest.Cluster) { c.Pause(0) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus)
				caches := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
				values := make(map[string]string)
				for i := range 1000 {
					values[fmt.Sprint(i)] = "v"
				}
				require.NoError(t, caches[3].SetMany(t.Context(), values))
				time.Sleep(time.Second)

				var reads sync.WaitGroup
				var mu sync.Mutex
				var slowest time.Duration
				for i := range 2000 {
					if i == 100 {
						fault(c)
					}
					reads.Go(func() {
						start := time.Now()
						v, err := caches[3].Get(t.Context(), fmt.Sprint(i%1000))
						if v != "v" || err != nil {
							t.Errorf("%d: %q, %v", i, v, err)
						}
						mu.Lock()
						defer mu.Unlock()
						slowest = max(slowest, time.Since(start))
					})
					time.Sleep(time.Millisecond)
				}
				reads.Wait()
				require.LessOrEqual(t, slowest, 100*time.Millisecond)
			})
		})
	}
}

// TestOnlyReadsOfInterruptedWritesWaitForFailover pauses a primary at each stage of a
// write. While the replicas have the pending value, they cannot tell whether the primary
// has acknowledged it, so reads of that key must wait for the next primary. Reads of
// the primary's other keys must not wait.
func TestOnlyReadsOfInterruptedWritesWaitForFailover(t *testing.T) {
	long.Medium(t)
	const hop = 10 * time.Millisecond
	for _, stage := range []struct {
		name    string
		pauseAt time.Duration // since the start of the write
		want    string
		waits   bool
	}{
		{"before the primary has the write", hop / 2, "old", false},
		{"while the primary replicates", 2 * hop, "new", true},
		{"after the acknowledgement, before the commit notification", 3*hop + time.Millisecond/2, "new", true},
		{"after the commit notification", 4 * hop, "new", false},
	} {
		t.Run(stage.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
				caches := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)
				primary := followerOf(c)
				replica, writer := (primary+1)%3, (primary+2)%3
				keys := clustertest.KeysOf(c, 2, primary, replica)
				written, other := keys[0], keys[1]
				require.NoError(t, caches[writer].SetMany(t.Context(), map[string]string{written: "old", other: "old"}))
				c.Network.DelayAll(hop)
				time.Sleep(time.Second)

				var write sync.WaitGroup
				write.Go(func() { assert.NoError(t, caches[writer].Set(t.Context(), written, "new")) })
				time.Sleep(stage.pauseAt)
				c.Pause(primary)
				time.Sleep(2 * hop) // Let the messages in flight arrive.

				require.Zero(t, elapsed(func() { clustertest.RequireAll(t, other, "old", caches[replica]) }))
				wait := elapsed(func() { clustertest.RequireAll(t, written, stage.want, caches[replica]) })
				require.Equal(t, stage.waits, wait > 0)
				require.Less(t, wait, 2*time.Second)
				write.Wait()
			})
		})
	}
}

// TestResumedMemberReportsNoLostQuorum covers a member that is paused while its lease
// request is in flight. That request fails, but the quorum was never lost, so the calls
// of the resumed member must wait for its readmission instead of failing.
func TestResumedMemberReportsNoLostQuorum(t *testing.T) {
	long.Medium(t)
	const hop = 30 * time.Millisecond
	// With the longer timeout, the member does not notice the pause.
	for _, timeout := range []time.Duration{0, 10 * time.Second} {
		for phase := time.Duration(0); phase < time.Second/3; phase += 2 * hop {
			t.Run(fmt.Sprint("timeout ", timeout, " after ", phase), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus,
						func(_ int, cfg *peercache.Config) { cfg.Heartbeat.Timeout = timeout })
					caches := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)
					member := followerOf(c)
					require.NoError(t, caches[member].Set(t.Context(), "k", "v"))
					c.Network.DelayAll(hop)
					time.Sleep(time.Second + phase)
					pauseFor(c, member, 3*time.Second)
					var reads sync.WaitGroup
					for range 100 {
						reads.Go(func() { assert.NoError(t, errOf(caches[member].Get(t.Context(), "k"))) })
						time.Sleep(10 * time.Millisecond)
					}
					reads.Wait()
				})
			})
		}
	}
}

func TestPartitionedMemberStillFailsAtOnceAfterPause(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		cache := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)[0]
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		time.Sleep(3 * time.Second)
		pauseFor(c, 0, 2*time.Second)
		require.Zero(t, elapsed(func() {
			require.ErrorIs(t, errOf(cache.Get(t.Context(), "k")), peercache.ErrUnavailable)
		}))
	})
}

// pauseFor pauses node i, and resumes it after d.
func pauseFor(c *peercachetest.Cluster, i int, d time.Duration) {
	c.Pause(i)
	time.Sleep(d)
	c.Resume(i)
}

// followerOf returns the index of a node that is not the Raft leader.
func followerOf(c *peercachetest.Cluster) int {
	return slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
		return n.Group().Leader.Incarnation != n.Self().Incarnation
	})
}
