package sim

import (
	"slices"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/report"
)

// A State is the part that a node plays in the cluster, as the node itself reports it.
type State string

// States that an Await step can wait for.
const (
	Stopped    State = "stopped"
	Joining    State = "joining"
	Active     State = "active"
	Leaving    State = "leaving"
	HandingOff State = "handing-off"
	Aside      State = "aside"
	Skewed     State = "skewed"
)

// stateOf returns the current state of m.
func (w *World) stateOf(m *member) State {
	w.mu.Lock()
	node := m.node
	running := m.running
	w.mu.Unlock()
	if !running {
		return Stopped
	}
	switch stats := node.Stats(); {
	case stats.State == peercache.MemberLeaving:
		return Leaving
	case stats.ClockSkewed:
		return Skewed
	case stats.Overload == report.HandingOff:
		return HandingOff
	case stats.Overload == report.SteppedAside:
		return Aside
	case stats.State == peercache.MemberJoining:
		return Joining
	}
	return Active
}

// await executes an Await step. It records a violation if it times out.
func (w *World) await(s Step) {
	const timeout = time.Minute
	hasArrived := func(i int) bool { return slices.Contains(s.States, w.stateOf(w.members[i])) }
	for start := time.Now(); !slices.ContainsFunc(s.Nodes, hasArrived); time.Sleep(watchInterval) {
		if time.Since(start) > timeout {
			w.violate("state change", "step %v timed out:\n%s", s, w.describe())
			return
		}
	}
}
