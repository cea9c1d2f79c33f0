package sim_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/sim"
)

// TestLeaveWithoutHandoffTarget checks that the checker allows data loss when a
// node leaves while it is partitioned from all of its handoff targets.
func TestLeaveWithoutHandoffTarget(t *testing.T) {
	long.Medium(t)
	keys := []string{"k1", "k2", "k3", "k4", "k5", "k6", "k7", "k8"}
	script := &sim.Script{
		Nodes: 2, ReplicationFactor: 1, Delay: 10 * time.Millisecond,
		Clients: [][]sim.Call{{{Think: 100 * time.Millisecond, Kind: sim.SetMany, Cache: "store", Keys: keys}}},
		Steps: []sim.Step{
			{After: time.Second, Action: sim.Leave, Nodes: []int{0}},
			{Action: sim.Partition, Nodes: []int{1}},
			{After: 5 * time.Second, Action: sim.Heal},
		},
	}
	var result *sim.Result
	synctest.Test(t, func(*testing.T) { result = sim.Run(script) })
	violations := result.Check()
	require.Empty(t, violations, "%s", result.Report(violations, true))
}
