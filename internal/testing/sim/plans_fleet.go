package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/state/lease"
)

// The plans in this file run the rules that only matter in a larger cluster.

// fleetCluster configures a cluster of 12 to 14 nodes.
func (g *generator) fleetCluster() {
	s := g.script
	s.Nodes = 12 + g.IntN(3)
	s.MaxLoadTime = min(s.MaxLoadTime, 50*time.Millisecond)
	s.ClockDrift = []float64{0, 0.01}[g.IntN(2)]
}

// fleetFaults generates a deploy, pauses, crashes or a partition.
func (g *generator) fleetFaults() {
	g.oneOf(g.surge, g.surge, g.planPause, g.planCrash, g.planPartition)
}

// surge replaces a quarter of the nodes at a time, so that joins and leaves overlap.
func (g *generator) surge() {
	nodes := g.pickNodes(g.script.Nodes)
	size := g.script.Nodes / 4
	g.step(Step{Action: DropGossip, Count: g.IntN(20)})
	for wave := range 2 {
		replaced := nodes[wave*size:][:size]
		g.step(Step{After: g.between(shortWait, longWait), Action: Leave, Nodes: replaced})
		for _, i := range replaced {
			g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Join, Nodes: []int{i}})
		}
	}
	g.step(Step{After: longWait, Action: DropGossip})
}

// planFleet runs the usual clients in a larger cluster.
func (g *generator) planFleet() {
	g.fleetCluster()
	g.fleetFaults()
	g.clientsWith(g.script.length(), 25)
}

// aggregatorFaults delays the invalidations of a holder while the aggregator keeps
// renewing its lease, and may then disturb the aggregator too.
func (g *generator) aggregatorFaults() {
	aggregator := g.script.ReplicationFactor
	holder := aggregator + 1
	length := g.between(lease.Duration, 3*time.Second)
	g.step(Step{After: longWait, Action: Rank})
	g.step(Step{Action: Slow, Node: grantorRank, Other: holder, Time: g.between(unresponsiveDelay, longWait)})
	g.step(Step{After: g.between(0, longWait), Action: Wait})
	fault := [][2]Step{
		{{Action: Wait}, {Action: Wait}},
		{{Action: Pause, Node: aggregator}, {Action: Resume, Node: aggregator}},
		{{Action: Vanish, Node: aggregator}, {Action: Start, Node: aggregator}},
		{{Action: Partition, Nodes: []int{aggregator}}, {Action: Heal}},
		{{Action: CutOneWay, Node: aggregator, Other: holder}, {Action: Heal}},
	}[g.IntN(5)]
	fault[1].After = length
	g.step(fault[0])
	g.step(fault[1])
	g.step(Step{Action: Slow, Node: grantorRank, Other: holder})
}

// planFleetLeases makes every node hold copies from most other nodes, so that an
// aggregator renews the leases.
func (g *generator) planFleetLeases() {
	s := g.script
	g.fleetCluster()
	g.oneOf(g.fleetFaults, g.aggregatorFaults)
	g.hotClients(s.length() + time.Second)
	wide := Call{Think: time.Second, Kind: GetMany, Cache: cacheLoads}
	for i := range 2 * s.Nodes {
		wide.Keys = append(wide.Keys, fmt.Sprint("wide", i))
	}
	for range s.Nodes {
		calls := slices.Repeat([]Call{wide}, 2+int(s.length()/wide.Think))
		calls[0].Think = 0
		s.Clients = append(s.Clients, calls)
	}
}
