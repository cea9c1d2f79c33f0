//go:build unix

package process

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/baseline"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// TestRollingUpgrade replaces five processes of the last release with the current code
// and back, one at a time and under load. No call may fail, no read may be stale, no
// increment may be lost or repeated, and no key may be loaded twice.
func TestRollingUpgrade(t *testing.T) {
	long.Process(t)
	released := buildReleasedMember(t)
	current := buildMember(t, nil)
	c := startRollingCluster(t, released)
	stopLoad := c.startLoad()
	defer stopLoad()

	for i := range rollingMembers {
		c.requireVersions(c.processes, baseline.ProtocolVersion)
		c.replace(i, current)
	}
	c.requireVersions(c.processes[rollingMembers-1:], protocol.MaxVersion)
	for i := rollingMembers - 1; i >= 0; i-- {
		c.replace(i, released)
		c.requireVersions(c.processes[i:], baseline.ProtocolVersion)
	}
	stopLoad()
	c.requireLoadedOnce()
}

// TestUpgradeToNextProtocolVersion is like TestRollingUpgrade, from the current code to
// an imitation of a later release. It checks what no real release can show yet: that the
// current code keeps unknown fields, and that a newer member can negotiate with it.
func TestUpgradeToNextProtocolVersion(t *testing.T) {
	long.Scale(t)
	const low, high, last = protocol.MaxVersion, protocol.MaxVersion + 1, rollingMembers - 1
	current := buildMember(t, nil)
	next := buildMember(t, nextRelease())
	c := startRollingCluster(t, current)
	stopLoad := c.startLoad()
	defer stopLoad()

	// The feature is off while any old member remains.
	for i := range last {
		c.replace(i, next)
		if i == 0 {
			c.callEachKey(0, "Set", "extended")
		}
		c.requireVersions(c.processes, low)
		require.Zero(t, c.featureFrames(), "the feature is used in a mixed cluster")
	}
	c.replace(last, next)
	c.requireVersions(c.processes[:last], low, high)
	c.requireVersions(c.processes[last:], high)
	clustertest.Eventually(t, "all members use the feature", func() bool {
		return !slices.Contains(c.counters("feature requests"), 0) && !slices.Contains(c.counters("feature replies"), 0)
	})

	// The first rollback turns the feature off. Earlier requests may still be in flight.
	c.replace(last, current)
	clustertest.Eventually(t, "the feature is no longer used", func() bool {
		before := c.featureFrames()
		c.awaitLoad()
		return c.featureFrames() == before
	})
	requests := c.counters("feature requests")
	for i := last; i > 0; i-- {
		c.requireVersions(c.processes[:i], low, high, low)
		c.requireVersions(c.processes[i:], low)
		require.Equal(t, requests[:i], c.counters("feature requests")[:i], "the feature is used after the rollback")
		c.replace(i-1, current)
	}
	c.requireVersions(c.processes, low)
	stopLoad()

	// Every member has been replaced since the next release wrote these entries.
	var entries map[string]string
	require.NoError(t, c.members[0].client.Call("Member.Extensions", "extended", &entries))
	require.Len(t, entries, len(rollingCaches)*rollingKeys)
	for key, fields := range entries {
		require.EqualValues(t, unknownField, fields, key)
	}
	c.requireLoadedOnce()
}
