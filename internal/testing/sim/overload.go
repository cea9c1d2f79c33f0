package sim

import (
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/report"
)

// runTime is how long an overloaded node runs between two gaps.
const runTime = 10 * time.Millisecond

// overload makes m run only briefly after each gap, until overload is called with a gap
// of zero. Unlike a pause, an overload does not take m out of its domain, so the checker
// keeps all of its guarantees for the calls of m.
func (w *World) overload(m *member, gap time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	m.gap = gap
	if gap == 0 || m.overloaded || !m.running {
		return
	}
	m.overloaded = true
	node := m.node
	w.background.Go(func() {
		// The routing tables may change at any time until the node has recovered.
		for {
			stalled := w.isRunningNode(m, node) && w.runWithGap(m)
			var state report.Overload
			if w.isRunningNode(m, node) {
				state = node.Stats().Overload
			}
			m.isAside.Store(state == report.SteppedAside)
			if !stalled && state == "" {
				break
			}
			w.disturb()
			time.Sleep(runTime)
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		m.overloaded = false
		m.gap = 0
		w.disturbLocked()
	})
}

// isRunningNode reports whether m still runs the given node, and has not restarted.
func (w *World) isRunningNode(m *member, node *peercache.Node) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return m.running && m.node == node
}

// runWithGap stops m for one gap. It returns false if the overload has ended.
func (w *World) runWithGap(m *member) bool {
	w.mu.Lock()
	gap := m.gap
	if gap == 0 || !m.running {
		w.mu.Unlock()
		return false
	}
	m.paused = true
	w.disturbLocked()
	w.mu.Unlock()

	m.host.Pause()
	time.Sleep(gap)
	m.host.Resume()

	w.mu.Lock()
	defer w.mu.Unlock()
	m.paused = false
	m.lastDisturbed = time.Since(w.startTime)
	w.changedLocked()
	return true
}

// overloadFaults overloads a node until it steps aside, and keeps the clients running
// until it has returned. In most scripts, a second event happens at about the time at
// which the node steps aside.
func (g *generator) overloadFaults() {
	s := g.script
	s.Nodes = 2 + g.IntN(6)
	s.ReplicationFactor = 2
	nodes := g.pickNodes(2)
	sick := nodes[0]
	other := nodes[1]
	gap := func() time.Duration { return g.between(100*time.Millisecond, 800*time.Millisecond) }
	if g.IntN(3) == 0 {
		g.step(Step{Action: Skew, Node: sick, Time: g.between(-time.Second, time.Second)})
	}
	g.step(Step{After: g.between(shortWait, longWait), Action: Overload, Node: sick, Time: gap()})
	g.step(Step{After: g.between(2*time.Second, 7*time.Second), Action: Wait})
	switch g.IntN(7) {
	case 0:
		g.step(Step{Action: Overload, Node: other, Time: gap()})
	case 1:
		g.step(Step{Action: Leave, Nodes: []int{other}})
	case 2:
		g.step(Step{Action: Leave, Nodes: []int{sick}})
	case 3:
		g.step(Step{Action: []Action{Kill, Vanish}[g.IntN(2)], Node: sick})
	case 4:
		g.step(Step{Action: []Action{Kill, Vanish}[g.IntN(2)], Node: other})
	}
	g.step(Step{After: g.between(3*time.Second, 6*time.Second), Action: Overload, Node: sick})
	g.step(Step{Action: Overload, Node: other})
	g.step(Step{After: g.between(0, 5*time.Second), Action: Join, Nodes: nodes})
	g.step(Step{After: returnTime, Action: Converge})
}

// returnTime is how long after the end of its overload a node takes back its shards.
const returnTime = 18 * time.Second

// planLinearOverload overloads a voter, which is often the leader.
func (g *generator) planLinearOverload() {
	s := g.script
	s.Nodes = 3 + 2*g.IntN(2)
	s.ReplicationFactor = 2
	sick := g.IntN(s.Nodes)
	gap := g.between(100*time.Millisecond, 800*time.Millisecond)
	g.step(Step{After: g.between(shortWait, longWait), Action: Overload, Node: sick, Time: gap})
	g.step(Step{After: g.between(3*time.Second, 8*time.Second), Action: Overload, Node: sick})
	g.linearClients()
}
