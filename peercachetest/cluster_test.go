package peercachetest_test

import (
	"fmt"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// placements starts a cluster after a delay. It returns the owners of some keys at
// the start, after a restart, and after two nodes have joined.
func placements(t *testing.T, delay time.Duration, mutate func(int, *peercache.Config)) (steps [3][][]int) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(delay)
		c := peercachetest.NewCluster(t, 3, mutate)
		for i, change := range []func(){func() {}, func() { c.Restart(1) }, func() { c.StartTogether(3, 4) }} {
			change()
			c.WaitAgree()
			for key := range 100 {
				steps[i] = append(steps[i], clustertest.OwnersOf(c, fmt.Sprint(key)))
			}
		}
	})
	return steps
}

func TestPlacementDependsOnlyOnTheSeed(t *testing.T) {
	long.Medium(t)
	t.Setenv("PEERCACHE_TEST_SEED", "")
	want := placements(t, 0, nil)
	require.NotEqual(t, want[0], want[1], "a restarted node should get different shards")
	wrapListener := func(_ int, c *peercache.Config) { c.Listener = struct{ net.Listener }{c.Listener} }
	require.Equal(t, want, placements(t, time.Hour, wrapListener))

	t.Setenv("PEERCACHE_TEST_SEED", "0")
	other := placements(t, 0, nil)
	require.NotEqual(t, want[0], other[0])
	require.Equal(t, other, placements(t, 0, nil))
}

func TestInvalidSeed(t *testing.T) {
	t.Setenv("PEERCACHE_TEST_SEED", "seven")
	synctest.Test(t, func(t *testing.T) {
		message := fatalMessage(func() { peercachetest.NewCluster(fatalRecorder{t}, 1) })
		require.Contains(t, message, `PEERCACHE_TEST_SEED is "seven"`)
	})
}

// failedTest is a testing.TB that claims to have failed, and records its log.
type failedTest struct {
	testing.TB
	log *string
}

func (failedTest) Failed() bool                      { return true }
func (failedTest) Name() string                      { return "TestUsers/owner's_key_(1)" }
func (f failedTest) Logf(format string, args ...any) { *f.log += fmt.Sprintf(format, args...) }

func TestFailureLogsTheSeed(t *testing.T) {
	t.Setenv("PEERCACHE_TEST_SEED", "42")
	var log string
	synctest.Test(t, func(t *testing.T) { peercachetest.NewCluster(failedTest{t, &log}, 1) })
	require.Contains(t, log, `PEERCACHE_TEST_SEED=42 go test -run '^TestUsers$/^owner'\''s_key_\(1\)$'`)
}

// A member holds no near copies until its peers have confirmed its routing table.
func TestNearCacheWorksRightAfterWaitAgree(t *testing.T) {
	for _, delay := range []time.Duration{0, 50 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 3)
			c.Network.DelayAll(delay)
			c.Start(3)
			c.WaitAgree()
			c.Network.DelayAll(0)
			caches := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey})
			for i, cache := range caches {
				key := clustertest.KeyOf(c, (i+1)%4, (i+2)%4)
				for range 10 {
					clustertest.RequireAll(t, key, "value of "+key, cache)
				}
				require.Positive(t, cache.Stats().NearHits, "node %d, delay %v", i, delay)
			}
		})
	}
}

func TestWaitAgreeReportsWhyNodesAreNotReady(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(fatalRecorder{t}, 1, func(i int, c *peercache.Config) {
			c.MinClusterSize = 3 * i
		})
		c.Start(1)
		message := fatalMessage(func() { c.WaitAgree() })
		require.Regexp(t, `node-1: .*\n +not ready: .*MinClusterSize`, message)
		require.NotContains(t, message, "context canceled")
	})
}
