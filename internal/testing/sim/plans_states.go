package sim

import (
	"slices"
	"time"
)

// The plans in this file inject faults while a member changes its state.

// await adds a step that waits until node is in one of the given states.
func (g *generator) await(node int, states ...State) {
	g.step(Step{Action: Await, Nodes: []int{node}, States: states})
}

// overload adds a step that overloads a node.
func (g *generator) overload(node int) {
	g.step(Step{Action: Overload, Node: node, Time: g.between(100*time.Millisecond, 400*time.Millisecond)})
}

// crash adds a step that kills a node, or cuts its power, after a delay.
func (g *generator) crash(after time.Duration, node int) {
	g.step(Step{After: after, Action: []Action{Kill, Vanish}[g.IntN(2)], Node: node})
}

// stepAside overloads nodes, and waits until they have stepped aside.
func (g *generator) stepAside(nodes ...int) {
	for _, i := range nodes {
		g.overload(i)
	}
	for _, i := range nodes {
		g.await(i, Aside)
	}
}

// A stateChange adds the steps that change the state of nodes[0]. The last step is an
// Await, and the result is the expected duration of that step.
type stateChange func(g *generator, nodes []int) time.Duration

// transferTime is about how long a member takes to copy its share of the ballast.
const transferTime = 2 * time.Second

func (g *generator) startsLeaving(nodes []int) time.Duration {
	g.step(Step{Action: Leave, Nodes: nodes[:1]})
	g.await(nodes[0], Leaving, Stopped)
	return 0
}

func (g *generator) hasLeft(nodes []int) time.Duration {
	g.startsLeaving(nodes)
	g.await(nodes[0], Stopped)
	return transferTime
}

func (g *generator) startsJoining(nodes []int) time.Duration {
	g.hasLeft(nodes)
	g.step(Step{Action: Converge})
	g.step(Step{Action: Start, Node: nodes[0]})
	g.await(nodes[0], Joining, Active)
	return 0
}

func (g *generator) stepsAside(nodes []int) time.Duration {
	g.stepAside(nodes[0])
	return 4 * time.Second
}

func (g *generator) returnsWhenCalm(nodes []int) time.Duration {
	g.stepAside(nodes[0])
	g.step(Step{Action: Overload, Node: nodes[0]})
	g.await(nodes[0], Joining, Active)
	return returnTime - time.Second
}

// isRecalled makes two of six members step aside. That is one too many when a third
// member leaves, so the younger of the two returns.
func (g *generator) isRecalled(nodes []int) time.Duration {
	g.stepAside(nodes[:2]...)
	g.step(Step{Action: Overload, Node: nodes[0]})
	g.step(Step{Action: Overload, Node: nodes[1]})
	g.step(Step{After: g.between(0, 3*transferTime), Action: Leave, Nodes: nodes[2:3]})
	g.step(Step{Action: Await, Nodes: nodes[:2], States: []State{Joining, Active}})
	return 0
}

func (g *generator) hasWrongClock(nodes []int) time.Duration {
	offset := g.between(time.Second, 3*time.Second)
	g.step(Step{Action: Skew, Node: nodes[0], Time: []time.Duration{offset, -offset}[g.IntN(2)]})
	g.await(nodes[0], Skewed)
	return 2 * time.Second
}

func (g *generator) returnsWithCorrectClock(nodes []int) time.Duration {
	g.hasWrongClock(nodes)
	g.step(Step{After: g.between(0, 3*transferTime), Action: Skew, Node: nodes[0]})
	g.await(nodes[0], Joining, Active)
	return 2 * time.Second
}

// thenActive continues a change that makes a member join, until the member is active.
func thenActive(change stateChange) stateChange {
	return func(g *generator, nodes []int) time.Duration {
		change(g, nodes)
		joining := g.script.Steps[len(g.script.Steps)-1].Nodes
		g.step(Step{Action: Await, Nodes: joining, States: []State{Active}})
		return transferTime
	}
}

// planStateCrash crashes one member shortly before or after any change of a member's state.
func (g *generator) planStateCrash() {
	s := g.script
	s.Nodes = 3 + g.IntN(4)
	s.ReplicationFactor = 2
	s.Lossless = true
	joins := []stateChange{
		(*generator).startsJoining, (*generator).returnsWhenCalm, (*generator).returnsWithCorrectClock,
	}
	if s.Nodes == 6 {
		joins = append(joins, (*generator).isRecalled, (*generator).isRecalled)
	}
	changes := []stateChange{
		(*generator).startsLeaving, (*generator).hasLeft, (*generator).stepsAside, (*generator).hasWrongClock,
	}
	for _, join := range joins {
		changes = append(changes, join, thenActive(join))
	}

	g.step(Step{After: g.between(shortWait, longWait), Action: Wait})
	expected := changes[g.IntN(len(changes))](g, g.pickNodes(s.Nodes))
	after := g.between(0, []time.Duration{shortWait, transferTime / 4, transferTime}[g.IntN(3)])
	if g.IntN(4) == 0 { // Crash before the change, instead of waiting for it.
		s.Steps = s.Steps[:len(s.Steps)-1]
		after = max(expected-after, 0)
	}
	g.step(Step{After: after, Action: []Action{Kill, Vanish}[g.IntN(2)], Node: g.IntN(s.Nodes)})
	g.step(Step{After: s.timeout() + 2*transferTime, Action: Wait})

	const length = 35 * time.Second // The clients stop early if the steps take less time.
	g.hotClients(length)
	g.ballastClients(length)
}

// planHandoff crashes one member at a random moment of an overloaded member's handoff. In
// most scripts, a second handoff, a deploy or a recovery falls into the same period.
func (g *generator) planHandoff() {
	s := g.script
	s.Nodes = 3 + g.IntN(5)
	s.ReplicationFactor = 2
	s.Lossless = true
	nodes := g.pickNodes(s.Nodes)
	sick := nodes[0]
	other := nodes[1]
	moment := func() time.Duration { return g.between(0, 2*transferTime) }

	g.step(Step{After: g.between(shortWait, longWait), Action: Wait})
	g.overload(sick)
	if s.Nodes >= 6 && g.IntN(2) == 0 {
		g.step(Step{After: g.between(0, transferTime), Action: Wait})
		g.overload(nodes[2])
	}
	g.step(Step{Action: Await, Nodes: []int{sick, nodes[2]}, States: []State{HandingOff, Aside}})
	switch g.IntN(5) {
	case 0, 1:
		replaced := []int{sick, other, other}[g.IntN(3)]
		g.step(Step{After: moment(), Action: Leave, Nodes: []int{replaced}})
		g.step(Step{Action: Start, Node: replaced}) // The node starts when it has left.
	case 2:
		g.step(Step{After: moment(), Action: Wait})
		g.overload(other)
	case 3:
		g.step(Step{After: moment(), Action: Overload, Node: sick})
	}
	g.crash(moment(), g.IntN(s.Nodes))
	g.step(Step{After: s.timeout() + 2*transferTime, Action: Wait})

	const length = 25 * time.Second
	g.hotClients(length)
	g.ballastClients(length)
}

// planFull overloads a member or sets its clock wrong while the stores are 70% full. A
// cluster that has room for the loss of a member then loses a member too.
func (g *generator) planFull() {
	s := g.script
	s.Nodes = []int{2, 3, 3, 4, 5, 7, 10, 10}[g.IntN(8)]
	s.ReplicationFactor = 2
	s.Lossless = true
	s.IsFull = true
	sick := g.IntN(s.Nodes)

	g.step(Step{After: g.between(longWait, 2*longWait), Action: Wait})
	if g.IntN(2) == 0 {
		g.overload(sick)
	} else {
		g.step(Step{Action: Skew, Node: sick, Time: []time.Duration{time.Second, -time.Hour}[g.IntN(2)]})
	}
	g.step(Step{After: g.between(0, 4*transferTime), Action: Wait})
	lost := g.IntN(s.Nodes)
	hasRoom := s.Nodes >= 10
	if hasRoom && g.IntN(2) == 0 {
		g.crash(0, lost)
	} else if hasRoom {
		g.step(Step{Action: Leave, Nodes: []int{lost}})
	}
	g.step(Step{After: s.timeout() + 2*transferTime, Action: Wait})

	const length = 20 * time.Second
	g.hotClients(length)
	g.ballastClients(length)
	s.BallastSize = 400 * s.Nodes // MaxBytes is about 4 MiB.
}

// planLeaseAside tests the short leases of a holder that has stepped aside, in a cluster
// that is large enough for an aggregator. A grantor fails or is replaced while the holder
// stalls, while it is calm, or at about the time of its return.
func (g *generator) planLeaseAside() {
	s := g.script
	s.Nodes = 7 + g.IntN(2)
	s.MaxLoadTime = min(s.MaxLoadTime, 50*time.Millisecond)
	s.ClockDrift = []float64{0, 0.01}[g.IntN(2)]
	holder := g.IntN(s.Nodes)
	g.stepAside(holder)

	g.step(Step{After: 500 * time.Millisecond, Action: Rank, Nodes: []int{holder}})
	holderRank := s.Nodes - 1
	faultPhase := g.IntN(3)
	for phase, length := range []time.Duration{3 * time.Second, returnTime - 3*time.Second, 4 * time.Second} {
		faultAt := g.between(0, length)
		g.delayLinksTo(holderRank, faultAt)
		if phase == faultPhase {
			g.replaceGrantor()
		}
		g.delayLinksTo(holderRank, length-faultAt)
		g.step(Step{Action: Overload, Node: holderRank})
	}

	const round = 8 * time.Second
	clients := make([][]Call, 3*s.Nodes)
	for range 4 {
		g.hotClients(round)
		for i, calls := range s.Clients {
			if calls == nil { // The node has no writer in this round.
				calls = []Call{g.hotCall(round, []Kind{Get})}
				calls[0].Think = round
			}
			clients[i] = slices.Concat(clients[i], calls)
		}
	}
	// This reader is fast enough to keep short leases alive.
	const pace = 15 * time.Millisecond
	reader := &clients[2*s.Nodes+holder]
	for range s.length() / pace {
		*reader = append(*reader, g.hotCall(pace, []Kind{Get}))
	}
	s.Clients = clients
	g.useTags()
}

// delayLinksTo keeps changing the delay of all links to a node, for the given time. Most
// delays let the node renew a short lease. The other delays outlast such a lease.
func (g *generator) delayLinksTo(node int, length time.Duration) {
	for length > 0 {
		after := min(g.between(200*time.Millisecond, longWait), length)
		length -= after
		limit := []time.Duration{5, 40, 40, 200}[g.IntN(4)] * time.Millisecond
		g.step(Step{After: after, Action: SlowTo, Node: node, Time: g.between(limit/2, limit)})
	}
}

// replaceGrantor stops the grantor, a replica or the aggregator, and starts it again.
func (g *generator) replaceGrantor() {
	aggregatorRank := g.script.ReplicationFactor
	i := []int{grantorRank, grantorRank, replicaRank, aggregatorRank}[g.IntN(4)]
	g.step(Step{Action: []Action{Kill, Vanish, Leave}[g.IntN(3)], Node: i, Nodes: []int{i}})
	g.step(Step{After: g.between(shortWait, 3*time.Second), Action: Start, Node: i})
}
