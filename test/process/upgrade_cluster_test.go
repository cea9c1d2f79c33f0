//go:build unix

package process

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/rpc"
	"os/exec"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	rollingMembers = 5
	rollingKeys    = 100 // keys of each kind in each cache
)

// rollingCaches names the caches of testdata/member.
var rollingCaches = [...]string{"available", "linear"}

// A rollingCluster is a cluster of processes that run testdata/member.
type rollingCluster struct {
	t           *testing.T
	processes   []*process
	exitedLoads int64                                // loads run by the processes that were replaced
	rounds      [2 * len(rollingCaches)]atomic.Int64 // rounds completed by each worker
	members     [rollingMembers]struct {
		mu     sync.RWMutex // read-locked by workers during a call, locked during a replacement
		client *rpc.Client
	}
}

// startRollingCluster starts a cluster that runs binary, and fills its caches.
func startRollingCluster(t *testing.T, binary string) *rollingCluster {
	c := &rollingCluster{t: t}
	for i := range rollingMembers {
		c.start(i, binary, loopback.Addr(t))
	}
	waitProcesses(t, c.processes...)
	for i := range rollingMembers {
		c.connect(i)
	}
	for k := range rollingKeys { // The Linearizable cache has no loader.
		key := fmt.Sprint("loaded", k)
		c.call(0, "Set", "linear", key, key)
	}
	c.callEachKey(0, "Get", "loaded")
	return c
}

// requireLoadedOnce checks that the keys from the start are present, and that no
// process has loaded them again.
func (c *rollingCluster) requireLoadedOnce() {
	c.t.Helper()
	c.callEachKey(0, "Get", "loaded")
	require.EqualValues(c.t, rollingKeys, c.exitedLoads+c.total("loads"), "number of loads")
}

// start runs binary as member i.
func (c *rollingCluster) start(i int, binary, listen string) {
	args := []string{listen}
	for _, p := range c.processes {
		args = append(args, p.latest().Addr)
	}
	c.processes = slices.Insert(c.processes, i, startCommand(c.t, exec.Command(binary, args...)))
}

// connect waits until member i is ready, and connects to its RPC service.
func (c *rollingCluster) connect(i int) {
	clustertest.Eventually(c.t, "the member is ready", func() bool { return c.processes[i].latest().Ready })
	client, err := rpc.Dial("tcp", c.processes[i].latest().RPC)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	c.members[i].client = client
}

// replace restarts member i with binary, and lets the new cluster serve some load.
func (c *rollingCluster) replace(i int, binary string) {
	c.t.Helper()
	c.t.Logf("replacing member %d", i)
	c.restart(i, binary)
	waitProcesses(c.t, c.processes...)
	c.awaitLoad()
	require.Zero(c.t, c.total("rejected requests"), "an old member has rejected requests")
}

// restart drains member i as a load balancer would, shuts it down, and runs binary at
// the same address. The new process receives calls as soon as it is ready.
func (c *rollingCluster) restart(i int, binary string) {
	c.members[i].mu.Lock()
	defer c.members[i].mu.Unlock()
	p := c.processes[i]
	require.NoError(c.t, p.stdin.Close())
	<-p.ended
	require.NoError(c.t, p.cmd.Wait())
	c.exitedLoads += p.latest().Loads
	c.processes = slices.Delete(c.processes, i, i+1)
	c.start(i, binary, p.latest().Addr)
	c.connect(i)
}

// requireVersions checks all values of Stats.ProtocolVersion that each process has
// reported since it became ready.
func (c *rollingCluster) requireVersions(processes []*process, want ...int) {
	c.t.Helper()
	for _, p := range processes {
		require.Equal(c.t, want, p.latest().Versions, "protocol versions of %s", p.latest().Addr)
	}
}

// counters returns each member's value of a counter.
func (c *rollingCluster) counters(name string) []int64 {
	counts := make([]int64, rollingMembers)
	for i := range counts {
		require.NoError(c.t, c.members[i].client.Call("Member.Counter", name, &counts[i]))
	}
	return counts
}

func (c *rollingCluster) total(counter string) (sum int64) {
	for _, count := range c.counters(counter) {
		sum += count
	}
	return sum
}

func (c *rollingCluster) featureFrames() int64 {
	return c.total("feature requests") + c.total("feature replies")
}

// call calls a method of member i. An error marks the test as failed.
func (c *rollingCluster) call(i int, method, cache, key, value string) (result string) {
	args := struct{ Cache, Key, Value string }{cache, key, value}
	err := c.members[i].client.Call("Member."+method, args, &result)
	assert.NoError(c.t, err, "%s %v on member %d", method, args, i)
	return result
}

// callAny is like call, but picks a random member that is not being replaced.
func (c *rollingCluster) callAny(method, cache, key, value string) string {
	i := rand.N(rollingMembers)
	for !c.members[i].mu.TryRLock() {
		i = rand.N(rollingMembers)
	}
	defer c.members[i].mu.RUnlock()
	return c.call(i, method, cache, key, value)
}

// callEachKey calls a method of member i for the keys with the given prefix in both
// caches.
func (c *rollingCluster) callEachKey(i int, method, prefix string) {
	for _, cache := range rollingCaches {
		for k := range rollingKeys {
			key := fmt.Sprint(prefix, k)
			c.call(i, method, cache, key, key)
			require.False(c.t, c.t.Failed(), "a call has failed")
		}
	}
}

// startLoad starts the workers, and returns a function that stops them.
func (c *rollingCluster) startLoad() (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var workers sync.WaitGroup
	for worker := range c.rounds {
		workers.Go(func() { c.runWorker(ctx, worker) })
	}
	return func() {
		cancel()
		workers.Wait()
	}
}

// runWorker reads and writes through random members. The worker is the only writer
// of its keys, so every read must return the value that the worker wrote last.
func (c *rollingCluster) runWorker(ctx context.Context, worker int) {
	cache := rollingCaches[worker%len(rollingCaches)]
	written := make(map[string]string)
	expect := func(key, want string) {
		assert.Equal(c.t, want, c.callAny("Get", cache, key, ""), "read of %s/%s", cache, key)
	}
	for round := 0; ctx.Err() == nil && !c.t.Failed(); round++ {
		key := fmt.Sprint("written", worker, "-", round%rollingKeys)
		loaded := fmt.Sprint("loaded", round%rollingKeys)
		if value, ok := written[key]; ok {
			expect(key, value)
		}
		written[key] = fmt.Sprint(round)
		c.callAny("Set", cache, key, written[key])
		expect(key, written[key])
		expect(loaded, loaded)
		if cache == "available" {
			c.useCounterAndRow(key, round)
		}
		c.rounds[worker].Add(1)
		time.Sleep(time.Millisecond) // Leave CPU time for shard transfers.
	}
}

// useCounterAndRow increments the counter of a worker's key, and replaces its row.
func (c *rollingCluster) useCounterAndRow(key string, round int) {
	visits := round/rollingKeys + 1
	assert.Equal(c.t, fmt.Sprint(visits), c.callAny("Increment", "", key, ""), "counter %s", key)

	remove := "Delete"
	if (round+visits)%10 == 0 {
		remove = "DeleteTag"
	}
	c.callAny(remove, "", key, "")
	name := fmt.Sprint(round)
	for range 2 {
		assert.Equal(c.t, name, c.callAny("GetOrLoad", "", key, name), "row %s after %s", key, remove)
	}
}

// awaitLoad waits until each worker has visited all of its keys once more.
func (c *rollingCluster) awaitLoad() {
	c.t.Helper()
	var goals []int64
	for worker := range c.rounds {
		goals = append(goals, c.rounds[worker].Load()+rollingKeys)
	}
	for worker, goal := range goals {
		clustertest.Eventually(c.t, "the workers make progress", func() bool {
			require.False(c.t, c.t.Failed(), "a worker has failed")
			return c.rounds[worker].Load() >= goal
		})
	}
}
