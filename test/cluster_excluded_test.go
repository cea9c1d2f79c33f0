package test

import (
	"context"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// slowDownTransfers makes the transfers to and from a member take several seconds.
func (c *overloadCluster) slowDownTransfers(member int) {
	c.Network.SetBuffer(4 << 10) // Heartbeats must not queue for seconds behind a transfer.
	for i := range c.Nodes {
		for j := range i {
			c.Network.Reset(c.Host(i), c.Host(j)) // Only new connections get the small buffer.
		}
	}
	c.rewriteSessions()
	for i := range c.Nodes {
		c.Network.Rate(c.Host(i), c.Host(member), 64<<10)
		c.Network.Rate(c.Host(member), c.Host(i), 64<<10)
	}
}

// Member 0 is excluded, and member 1 crashes before the successor has copied their shards.
// The keys are read before the crash is detected, and after a further member has become an owner.
func TestExcludedMemberHasOnlyCopy(t *testing.T) {
	long.Medium(t)
	forEachExclusion(t, func(t *testing.T, exclude exclusion) {
		c := newOverloadCluster(t, 4)
		keys := clustertest.KeysOf(c.Cluster, 60, 0, 1)
		for _, key := range keys {
			require.NoError(t, c.caches[1].Set(t.Context(), key, "v"))
		}
		c.slowDownTransfers(2)
		end := exclude(c)
		if !c.Nodes[0].Stats().ClockSkewed {
			end() // The member stays aside for the rest of the test.
		}
		time.Sleep(time.Second)
		var reads sync.WaitGroup
		defer reads.Wait()
		startReads := func(via int, keys []string) {
			for _, key := range keys {
				reads.Go(func() {
					got, err := c.caches[via].Get(t.Context(), key)
					assert.NoError(t, err)
					assert.Equal(t, "v", got)
				})
			}
		}
		startReads(2, keys[:20])
		c.Kill(1)
		time.Sleep(3 * time.Second)
		startReads(3, keys[20:40])
		c.Network.Delay(c.Host(0), c.Host(2), 300*time.Millisecond) // Member 0 hedges its reads.
		startReads(0, keys[40:])
	})
}

// The clock of member 0 is behind. Of two members that clock counts as correct, so the crash
// of member 2 makes member 0 return, and excludes its successor.
func TestExclusionPassesToSuccessor(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		c.slowDownTransfers(1)
		clustertest.SetClock(c.Cluster, 0, -2*time.Second)
		c.WaitFor("member 0 is excluded", time.Minute, func() bool { return c.Nodes[0].Stats().ClockSkewed })
		time.Sleep(2 * time.Second)
		for _, key := range slices.Sorted(maps.Keys(c.sessions))[:10] {
			c.sessions[key] = "new"
			require.NoError(t, c.caches[1].Set(t.Context(), key, "new"))
		}
		c.Kill(2)
		c.WaitFor("member 1 is excluded", time.Minute, func() bool { return c.Nodes[1].Stats().ClockSkewed })
		c.Network.RateAll(0)
		time.Sleep(5 * time.Second)
		c.requireSessions(0)
	})
}

// While the exclusion passes to the successor, the shards have no owner, and the returning
// member is their only pending owner. The successor must not read that member's old entries.
func TestExcludedSuccessorReadsNoOldEntry(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		clustertest.SetClock(c.Cluster, 0, -2*time.Second)
		c.WaitFor("member 0 is excluded", time.Minute, func() bool { return c.Nodes[0].Stats().ClockSkewed })
		time.Sleep(2 * time.Second)
		keys := slices.Sorted(maps.Keys(c.sessions))[:20]
		for _, key := range keys {
			require.NoError(t, c.caches[1].Set(t.Context(), key, "new"))
		}
		c.Network.DelayAll(20 * time.Millisecond)
		c.Kill(2)
		var wg sync.WaitGroup
		for end := time.Now().Add(4 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			wg.Go(func() {
				values, _ := c.caches[1].LookupMany(t.Context(), keys)
				for key, value := range values {
					assert.Equal(t, "new", value, key)
				}
			})
			wg.Go(func() {
				load := func(context.Context) (string, error) { return "loaded", nil }
				value, _ := c.caches[1].GetOrLoad(t.Context(), keys[0], load)
				assert.Equal(t, "new", value)
			})
		}
		wg.Wait()
		require.True(t, c.Nodes[1].Stats().ClockSkewed)
	})
}
