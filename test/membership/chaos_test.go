package membership

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// injectRandomFault applies a random fault or recovery to a cluster of n nodes
// and returns a description of the action.
func injectRandomFault(c *peercachetest.Cluster, random *rand.Rand, n int, paused []bool) string {
	i := random.IntN(n)
	j := random.IntN(n)
	up := c.IsRunning(i)
	switch what := random.IntN(10); {
	case !up:
		c.Start(i)
		paused[i] = false
		return fmt.Sprint("start ", i)
	case paused[i]:
		c.Resume(i)
		paused[i] = false
		return fmt.Sprint("resume ", i)
	case what == 0:
		c.Kill(i)
		return fmt.Sprint("kill ", i)
	case what == 1:
		c.Vanish(i)
		return fmt.Sprint("vanish ", i)
	case what == 2:
		// Shutdown may fail if no member is left to take over the shards.
		_ = c.Nodes[i].Shutdown(context.Background())
		c.Kill(i)
		return fmt.Sprint("shut down ", i)
	case what == 3:
		c.Restart(i)
		return fmt.Sprint("restart ", i)
	case what == 4:
		c.Pause(i)
		paused[i] = true
		return fmt.Sprint("pause ", i)
	case what == 5 && i != j:
		c.Network.Cut(c.Host(i), c.Host(j))
		return fmt.Sprint("cut ", i, " ", j)
	case what == 6 && i != j:
		c.Network.CutOneWay(c.Host(i), c.Host(j))
		return fmt.Sprint("cut from ", i, " to ", j)
	case what == 7 && i != j:
		c.Network.Reset(c.Host(i), c.Host(j))
		return fmt.Sprint("reset ", i, " ", j)
	case what == 8:
		c.Network.HealAll()
		return "heal"
	default:
		return "no-op"
	}
}

// TestClusterConvergesAfterRandomFaults injects random node and link failures.
// Once all failures are repaired, the nodes must agree, and each node's events
// must account for its final membership.
func TestClusterConvergesAfterRandomFaults(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const n = 4
		seed := rand.Uint64()
		random := rand.New(rand.NewPCG(seed, 0))
		mirrors := make([]eventMirror, n)
		c := peercachetest.NewCluster(t, n, func(i int, cfg *peercache.Config) { cfg.Events = mirrors[i].events() })
		paused := make([]bool, n)
		var trace []string
		for range 30 {
			trace = append(trace, injectRandomFault(c, random, n, paused))
			delay := time.Duration(random.ExpFloat64() * float64(time.Second)).Round(time.Millisecond)
			trace = append(trace, delay.String())
			time.Sleep(delay)
		}
		for i := range n {
			c.Resume(i)
			if !c.IsRunning(i) {
				c.Start(i)
			}
		}
		c.Network.HealAll()
		t.Log("seed", seed, trace)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
		for i, node := range c.Nodes {
			mirrors[i].requireMatches(t, node)
		}
	})
}
