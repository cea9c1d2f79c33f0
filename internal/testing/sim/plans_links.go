package sim

import "time"

// disableDeadlines makes clients call without a deadline, which enables the
// check on call duration.
func (g *generator) disableDeadlines() { g.script.NoDeadline = true }

// planDeadConns repeatedly partitions the cluster into the same two sides, for
// short and long periods. After a long partition, connections between the sides
// stall until the next TCP retransmission.
func (g *generator) planDeadConns() {
	s := g.script
	s.Nodes = 4 + g.IntN(3)
	s.ReplicationFactor = 2
	side := g.pickNodes(2 + g.IntN(s.Nodes-3))
	lengths := []time.Duration{
		5 * time.Second,
		g.between(20*time.Second, 70*time.Second),
		g.between(2*time.Second, 8*time.Second),
		g.between(3*time.Second, 40*time.Second),
	}
	for _, length := range lengths[g.IntN(2):] {
		g.step(Step{After: g.between(0, 3*time.Second), Action: Partition, Nodes: side})
		g.step(Step{After: length, Action: Heal})
		g.step(Step{After: g.between(0, 2*time.Second), Action: Converge})
		if g.IntN(2) == 0 {
			g.step(Step{After: g.between(6*time.Second, 12*time.Second), Action: Wait})
		}
	}
	g.clientsWith(s.length(), 60+g.IntN(120))
}

// planLinkRelay cuts links in one or both directions such that every member
// remains reachable through relays. Calls have no deadline.
func (g *generator) planLinkRelay() {
	g.connectedLinkFaults(func(one, other int) {
		switch g.IntN(3) {
		case 0:
			g.step(Step{Action: Cut, Node: one, Other: other})
		case 1:
			g.step(Step{Action: CutOneWay, Node: one, Other: other})
		case 2:
			g.step(Step{Action: CutOneWay, Node: other, Other: one})
		}
	})
}

// planResets makes one or more links respond with TCP resets for a while. The
// nodes at both ends stay alive and remain reachable through relays.
func (g *generator) planResets() {
	g.connectedLinkFaults(func(one, other int) { g.step(Step{Action: Resets, Node: one, Other: other}) })
}

// connectedLinkFaults applies the given fault to a set of links and later heals
// them. It does this once or twice. The remaining links always keep the cluster
// connected. The set is one of the following:
//
//   - a single link
//   - all links between two sides, except the links of one bridge node
//   - all links except those that connect the nodes in a ring
func (g *generator) connectedLinkFaults(fault func(one, other int)) {
	s := g.script
	g.disableDeadlines()
	s.MaxLoadTime = min(s.MaxLoadTime, 50*time.Millisecond)
	for range 1 + g.IntN(2) {
		g.step(Step{After: g.between(shortWait, longWait), Action: Wait})
		nodes := g.pickNodes(s.Nodes)
		switch kind := g.IntN(5); {
		case kind == 0:
			bridge := nodes[0]
			rest := nodes[1:]
			for i, one := range rest {
				for j, other := range rest[:i] {
					if i%2 != j%2 && one != bridge {
						fault(one, other)
					}
				}
			}
		case kind == 1 && s.Nodes <= 5: // A larger ring would need too many relay hops.
			for i, one := range nodes {
				for j, other := range nodes[:i] {
					if i-j != 1 && i-j != len(nodes)-1 {
						fault(one, other)
					}
				}
			}
		default:
			fault(nodes[0], nodes[1])
		}
		length := g.between(time.Second, 12*time.Second)
		if g.IntN(6) == 0 {
			length = g.between(12*time.Second, 40*time.Second)
		}
		g.step(Step{After: length, Action: Heal})
		g.step(Step{After: g.between(0, time.Second), Action: Converge})
	}
	g.clientsWith(s.length(), 80+g.IntN(80))
}
