package sim

import (
	"time"
)

// Actions for the proxies and addresses of pods. Heal restarts all proxies.
const (
	// KillProxy closes the connections that were dialed to Node, and refuses new dials.
	KillProxy Action = "kill-proxy"
	// DrainProxy refuses new dials to Node.
	DrainProxy Action = "drain-proxy"
	// Move gives Node, which must be stopped, a new address for its next start.
	Move Action = "move"
)

// planSidecars runs proxyFaults against Available caches.
func (g *generator) planSidecars() {
	g.script.Nodes = 4 + g.IntN(2)
	g.script.ReplicationFactor = 2
	g.proxyFaults()
	g.clientsWith(g.script.length(), 80+g.IntN(80))
}

// planLinearSidecars runs proxyFaults against Linearizable caches.
func (g *generator) planLinearSidecars() {
	g.groupOf(4 + g.IntN(2))
	g.script.Group.Options.MinMembers = g.script.Nodes - 2
	g.proxyFaults()
	g.linearClients()
}

// proxyFaults kills the proxy of a member, or makes one or two members leave behind
// draining proxies.
func (g *generator) proxyFaults() {
	for range 1 + g.IntN(2) {
		nodes := g.pickNodes(1 + g.IntN(2))
		g.step(Step{After: g.between(time.Second, 12*time.Second), Action: Wait})
		if g.IntN(2) == 0 {
			g.step(Step{Action: KillProxy, Node: nodes[0]})
		} else {
			for _, i := range nodes {
				g.step(Step{Action: DrainProxy, Node: i})
			}
			g.step(Step{After: g.between(0, time.Second), Action: Leave, Nodes: nodes})
		}
		g.step(Step{After: g.between(time.Second, 8*time.Second), Action: Converge})
		g.step(Step{Action: Heal})
		g.step(Step{Action: Join, Nodes: nodes})
		g.step(Step{Action: Converge})
	}
}

// planStarved makes members miss their leases in quick succession on slow links, so that
// shards keep moving before they are copied. One process restarts, and no data may be lost.
func (g *generator) planStarved() {
	s := g.script
	s.Nodes = 3 + g.IntN(2)
	s.ReplicationFactor = 2
	s.Rate = 64 << 10
	s.Group.Options.MinMembers = s.Nodes/2 + 1
	s.Group.Options.Lease = 500 * time.Millisecond
	for range 3 + g.IntN(8) {
		i := g.IntN(s.Nodes)
		g.step(Step{After: g.between(0, 700*time.Millisecond), Action: Pause, Node: i})
		g.step(Step{After: g.between(400*time.Millisecond, time.Second), Action: Resume, Node: i})
	}
	g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Restart, Node: g.IntN(s.Nodes)})
	g.maybeClients(false)
}

// planLostPods makes one or two pods vanish, and replaces them at new addresses.
func (g *generator) planLostPods() {
	s := g.script
	g.groupOf(5)
	lost := 1 + g.IntN(2)
	s.Group.Options.DeadAfter = 5 * time.Second
	for range 2 {
		nodes := g.pickNodes(lost)
		g.step(Step{After: g.between(shortWait, longWait), Action: AwaitVoters})
		for _, i := range nodes {
			g.step(Step{Action: Vanish, Node: i})
			g.step(Step{Action: Move, Node: i})
		}
		g.step(Step{After: g.between(0, 10*time.Second), Action: Join, Nodes: nodes})
		g.step(Step{After: 15 * time.Second, Action: Converge})
	}
	g.maybeClients(false)
}

// planExpiry partitions the cluster for about DeadAfter, so that members return just
// before or after the group has removed their votes.
func (g *generator) planExpiry() {
	s := g.script
	g.groupOf(5 + g.IntN(3))
	s.Group.Options.DeadAfter = 3 * time.Second
	for range 2 + g.IntN(2) {
		g.step(Step{After: g.between(0, 3*time.Second), Action: Partition, Nodes: g.pickNodes(1 + g.IntN(3))})
		g.step(Step{After: g.between(2*time.Second, 8*time.Second), Action: Heal})
	}
	g.linearClients()
}

// planBadRelease doubles the cluster, and then crashes the new members. The old members
// must keep their quorum and their data.
func (g *generator) planBadRelease() {
	s := g.script
	old := 2 + g.IntN(3)
	g.groupOf(2 * old)
	s.Group.Options.MinMembers = old/2 + 1
	newcomers := g.pickNodes(old)
	g.step(Step{Action: Leave, Nodes: newcomers})
	g.step(Step{Action: Converge})
	spacing := []time.Duration{0, 3 * time.Second}[g.IntN(2)]
	for range 1 + g.IntN(2) {
		for _, i := range newcomers {
			g.step(Step{After: g.between(0, spacing), Action: Start, Node: i})
		}
		g.step(Step{After: g.between(0, 8*time.Second), Action: Wait})
		for _, i := range newcomers {
			g.step(Step{Action: []Action{Kill, Vanish}[g.IntN(2)], Node: i})
			g.step(Step{Action: Move, Node: i})
		}
		g.step(Step{After: 5 * time.Second, Action: Wait})
		g.awaitRecovery()
	}
	g.step(Step{Action: Join, Nodes: newcomers})
	g.step(Step{After: 15 * time.Second, Action: Converge})
	g.maybeClients(false)
}

// planLeaveAfterLoss makes the largest minority of the voters vanish, and then shuts down
// another voter. The replacements have new addresses, so they prove no death. The group
// must continue with its data and without a reset.
func (g *generator) planLeaveAfterLoss() {
	s := g.script
	g.groupOf(3 + 2*g.IntN(2))
	nodes := g.pickNodes(s.Nodes/2 + 1)
	g.step(Step{After: g.between(shortWait, longWait), Action: AwaitVoters})
	for _, i := range nodes[1:] {
		g.step(Step{Action: Vanish, Node: i})
		g.step(Step{Action: Move, Node: i})
	}
	// For half a lease, the leader still counts the lost voters as responsive.
	g.step(Step{After: g.between(2*time.Second, 10*time.Second), Action: Leave, Nodes: nodes[:1]})
	// A Shutdown that is blocked gives up after 30 seconds. An earlier replacement would unblock it.
	g.step(Step{After: 35 * time.Second, Action: Join, Nodes: nodes})
	g.awaitRecovery()
	g.step(Step{After: 15 * time.Second, Action: Converge})
	g.maybeClients(false)
}
