package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/peercache/peercache/consensus"
)

// Actions that only the plans in groupPlans use.
const (
	// StartWithoutCaches is like Start, but creates no caches.
	StartWithoutCaches Action = "start-without-caches"
	// CreateCaches creates the caches on Node after StartWithoutCaches.
	CreateCaches Action = "create-caches"
	// RankByRole changes the meaning of the node numbers in all later steps.
	// The leader is 0, followed by the other voters and then the non-voters.
	RankByRole Action = "rank-by-role"
	// KillLeader kills the Raft leader.
	KillLeader Action = "kill-leader"
	// AwaitReady waits until WaitReady returns on Node.
	AwaitReady Action = "await-ready"
	// AwaitConsensusLeases waits for at most Time until all running nodes hold a lease.
	AwaitConsensusLeases Action = "await-consensus-leases"
)

// cacheStatic is the name of the Linearizable cache whose keys are written once
// before the first fault and read after the last.
const cacheStatic = "static"

// A GroupScript holds the settings of a script that tests the consensus group.
type GroupScript struct {
	Options    consensus.Options // options of every node
	StaticKeys int               // number of keys in cacheStatic
	// MayLose is true if the script's deaths can legitimately destroy data.
	// Otherwise every loss is a violation, even if the nodes count it.
	MayLose bool
}

// describe formats the settings for Script.String.
func (s GroupScript) describe() string {
	if s == (GroupScript{}) {
		return ""
	}
	return fmt.Sprintf(", %+v, %d static keys, loss permitted: %v", s.Options, s.StaticKeys, s.MayLose)
}

// minMembers returns the effective value of MinMembers. Every node has a Join
// list, so the default is 2.
func (s *Script) minMembers() int {
	if s.Group.Options.MinMembers > 0 {
		return s.Group.Options.MinMembers
	}
	return 2
}

// leastVoters returns the number of voters that the group grows to when all nodes
// are running: an odd number or MinMembers, and at most seven.
func (s *Script) leastVoters() int {
	odd := s.Nodes - 1 + s.Nodes%2
	return min(max(odd, s.minMembers()), s.Nodes, 7)
}

// allowsTwoGroups reports whether the cluster is large enough for two groups of
// MinMembers members.
func (s *Script) allowsTwoGroups() bool { return s.Nodes >= 2*s.minMembers() }

// groupPlans maps the names of the plans that combine faults of the consensus
// group to their generators. Seeds never select these plans by themselves.
var groupPlans = map[string]func(*generator){
	"linear-overlap":  (*generator).planOverlap,
	"linear-pauses":   (*generator).planPauseChain,
	"linear-minority": (*generator).planKillMinority,
	"linear-resize":   (*generator).planResize,
	"linear-split":    (*generator).planRestartInPartition,
	"linear-joiner":   (*generator).planLateJoiner,
	"linear-majority": (*generator).planKillMajority,
	"linear-drain":    (*generator).planDrainThenKill,
	"linear-rolling":  (*generator).planRollingKill,
	"linear-pair":     (*generator).planPair,
	"linear-sidecars": (*generator).planLinearSidecars,
	"linear-starved":  (*generator).planStarved,
	"linear-pods":     (*generator).planLostPods,
	"linear-expiry":   (*generator).planExpiry,
	"linear-release":  (*generator).planBadRelease,
	"linear-leave":    (*generator).planLeaveAfterLoss,

	"linear-fixed-split":  (*generator).fixedRestartInPartition,
	"linear-fixed-pauses": (*generator).fixedPauseChain,
}

// anyGroupPlan is the plan name that lets the seed select one of groupPlans.
const anyGroupPlan = "linear-any"

// GroupPlans returns the sorted names of the plans that combine faults of the
// consensus group.
func GroupPlans() []string { return slices.Sorted(maps.Keys(groupPlans)) }

// makeGroupPlan generates the script if plan is anyGroupPlan or one of
// groupPlans, and reports whether it did.
func (g *generator) makeGroupPlan(plan string) bool {
	if plan == anyGroupPlan {
		names := GroupPlans()
		*g.script = *NewScriptOf(g.script.Seed, names[g.IntN(len(names))])
		return true
	}
	generate := groupPlans[plan]
	if generate == nil {
		return false
	}
	g.script.Group.StaticKeys = 300
	generate(g)
	return true
}

// groupOf sets the size of the cluster and chooses its options. MinMembers is a
// majority of the nodes in three scripts out of four.
func (g *generator) groupOf(nodes int) {
	s := g.script
	s.Nodes = nodes
	s.ReplicationFactor = 2
	if nodes > 2 && g.IntN(4) == 0 {
		s.ReplicationFactor = 3
	}
	if g.IntN(4) > 0 {
		s.Group.Options.MinMembers = nodes/2 + 1
	}
	if g.IntN(4) == 0 {
		s.Group.Options.Lease = []time.Duration{200, 500, 2000, 3000}[g.IntN(4)] * time.Millisecond
	}
}

// maybeClients adds clients to two scripts out of three. A script that may
// legitimately run two groups at once gets no clients, because their calls would
// not be linearizable.
func (g *generator) maybeClients(mayFound bool) {
	if g.IntN(3) > 0 && (!mayFound || !g.script.allowsTwoGroups()) {
		g.linearClients()
	}
}

// awaitRecovery adds a step that requires the group to grant leases again
// within five seconds. A lease longer than the default extends the limit.
func (g *generator) awaitRecovery() {
	extra := 2 * max(g.script.Group.Options.Lease-time.Second, 0)
	g.step(Step{Action: AwaitConsensusLeases, Time: 5*time.Second + extra})
}

// planOverlap injects faults without waiting for the cluster to recover from
// earlier faults. No process dies in half of the scripts.
func (g *generator) planOverlap() {
	s := g.script
	g.groupOf(3 + g.IntN(5))
	actions := []Action{Pause, Pause, Pause, Resume, Resume, Partition, Partition, Cut, CutOneWay, Heal, Heal}
	s.Group.MayLose = g.IntN(2) == 0
	if s.Group.MayLose {
		actions = append(actions, Kill, Vanish, Restart, Restart, Leave, Join, Join)
	}
	var paused []int
	for range 6 + g.IntN(8) {
		pair := g.pickNodes(2)
		step := Step{After: g.between(0, 3*time.Second), Node: pair[0], Other: pair[1]}
		step.Action = actions[g.IntN(len(actions))]
		switch step.Action {
		case Pause:
			paused = append(paused, step.Node)
		case Resume:
			if len(paused) > 0 {
				i := g.IntN(len(paused))
				step.Node = paused[i]
				paused = slices.Delete(paused, i, i+1)
			}
		case Partition:
			step.Nodes = g.pickNodes(1 + g.IntN(s.Nodes-1))
		case Leave:
			step.Nodes = pair[:1]
		case Join:
			step.Nodes = g.pickNodes(s.Nodes)
		}
		g.step(step)
	}
	g.step(Step{After: g.between(0, 3*time.Second), Action: Wait})
	g.maybeClients(s.Group.MayLose)
}

// pauseChain stops the given number of members for the rest of the script, and
// then briefly pauses the other members one after another.
// No process dies.
func (g *generator) pauseChain(stopped, pauses int, shortest time.Duration) {
	nodes := g.pickNodes(g.script.Nodes)
	for _, i := range nodes[:stopped] {
		g.step(Step{After: g.between(0, shortWait), Action: Pause, Node: i})
	}
	for k := range pauses {
		i := nodes[stopped+k%(len(nodes)-stopped)]
		g.step(Step{After: g.between(shortest, 3500*time.Millisecond), Action: Pause, Node: i})
		g.step(Step{After: g.between(shortest, 3*time.Second), Action: Resume, Node: i})
	}
	g.step(Step{After: g.between(0, 3*time.Second), Action: Wait})
	g.maybeClients(false)
}

// planPauseChain runs a few short pauses while a minority stays stopped.
func (g *generator) planPauseChain() {
	g.groupOf(4 + g.IntN(4))
	g.pauseChain(min(g.IntN(4), 2, (g.script.Nodes-1)/2), 2+g.IntN(4), 500*time.Millisecond)
}

// planKillMinority kills the largest minority of the voters at once, often including the
// leader. A survivor may have missed the latest writes. No data may be lost.
func (g *generator) planKillMinority() {
	s := g.script
	g.groupOf(3 + 2*g.IntN(3))
	for range 2 {
		g.step(Step{After: g.between(shortWait, longWait), Action: AwaitVoters})
		nodes := g.pickNodes(s.Nodes/2 + 1)
		laggard := nodes[:1]
		victims := nodes[1:]
		g.step(Step{Action: Partition, Nodes: laggard})
		g.step(Step{After: g.between(0, 2*time.Second), Action: Wait})
		for _, i := range victims {
			g.step(Step{Action: []Action{Kill, Vanish}[g.IntN(2)], Node: i})
		}
		g.step(Step{Action: Heal})
		g.step(Step{After: g.between(0, 5*time.Second), Action: Join, Nodes: victims})
		g.step(Step{Action: Converge})
	}
	g.linearClients()
}

// planResize shuts down all but two members at once, starts them again, and then shuts
// down the other two. In the larger clusters, those two may have had no vote. No data
// may be lost.
func (g *generator) planResize() {
	s := g.script
	s.Nodes = 4 + g.IntN(6)
	s.ReplicationFactor = 2
	nodes := g.pickNodes(s.Nodes)
	for _, leavers := range [][]int{nodes[2:], nodes[:2]} {
		g.step(Step{After: g.between(shortWait, longWait), Action: Leave, Nodes: leavers})
		g.step(Step{After: g.between(0, longWait), Action: Join, Nodes: leavers})
		g.step(Step{Action: Converge})
	}
	g.maybeClients(false)
}

// planRestartInPartition restarts some or all members on one side of a
// partition, so that the new processes cannot reach the other side.
func (g *generator) planRestartInPartition() {
	s := g.script
	g.groupOf(3 + g.IntN(4))
	side := g.pickNodes(1 + g.IntN(s.Nodes-1))
	g.step(Step{After: g.between(shortWait, longWait), Action: Partition, Nodes: side})
	s.Group.MayLose = len(side) > 1
	if g.IntN(3) == 0 {
		side = side[:1+g.IntN(len(side))]
	}
	g.step(Step{After: g.between(0, 4*time.Second), Action: Wait})
	spacing := []time.Duration{0, 0, time.Second}[g.IntN(3)]
	for _, i := range side {
		g.step(Step{After: g.between(0, spacing), Action: Restart, Node: i})
	}
	g.step(Step{After: g.between(time.Second, 15*time.Second), Action: Heal})
	g.step(Step{After: g.between(0, 5*time.Second), Action: Wait})
	g.maybeClients(len(side) > 1)
}

// planLateJoiner adds a minority of new members that are cut off before they
// start, before they call New, or just after they call New.
func (g *generator) planLateJoiner() {
	s := g.script
	g.groupOf(3 + g.IntN(4))
	joiners := g.pickNodes(1 + g.IntN((s.Nodes-1)/2))
	g.step(Step{Action: Leave, Nodes: joiners})
	g.step(Step{Action: Converge})
	cut := Step{After: g.between(0, longWait), Action: Partition, Nodes: joiners}
	switch g.IntN(4) {
	case 0:
		g.step(cut)
		g.step(Step{Action: Join, Nodes: joiners})
	case 1:
		g.step(Step{Action: Join, Nodes: joiners})
		g.step(cut)
	default:
		for _, i := range joiners {
			g.step(Step{Action: StartWithoutCaches, Node: i})
		}
		if g.IntN(2) == 0 {
			g.step(Step{Action: AwaitReady, Node: joiners[0]})
			cut.After = 0
		}
		g.step(cut)
		for _, i := range joiners {
			g.step(Step{After: g.between(0, 4*time.Second), Action: CreateCaches, Node: i})
		}
	}
	g.step(Step{After: g.between(5*time.Second, 12*time.Second), Action: Heal})
	// The joiners may found a group, but it has never been written to, so it
	// must not replace the existing group.
	g.maybeClients(len(joiners) > 1)
}

// planKillMajority kills at least half of the members and restarts them at the
// same addresses, either immediately or after all leases have expired.
func (g *generator) planKillMajority() {
	s := g.script
	g.groupOf(3 + g.IntN(3))
	half := (s.Nodes + 1) / 2
	victims := g.pickNodes(half + g.IntN(s.Nodes-half+1))
	g.step(Step{After: g.between(shortWait, longWait), Action: Wait})
	for _, i := range victims {
		g.step(Step{Action: []Action{Kill, Kill, Vanish}[g.IntN(3)], Node: i})
	}
	downtime := []time.Duration{0, time.Second, 10 * time.Second}[g.IntN(3)]
	g.step(Step{After: g.between(0, downtime), Action: Join, Nodes: victims})
	g.awaitRecovery()
	g.step(Step{After: 2 * time.Second, Action: Converge})
	s.Group.MayLose = 2*len(victims) > s.leastVoters()
	g.maybeClients(false)
}

// planDrainThenKill shuts down one of three members and then kills the leader
// of the remaining two. The survivor has all data.
func (g *generator) planDrainThenKill() {
	g.groupOf(3)
	g.step(Step{After: g.between(shortWait, longWait), Action: Leave, Nodes: g.pickNodes(1)})
	g.step(Step{Action: Converge})
	g.step(Step{After: g.between(0, 8*time.Second), Action: KillLeader})
	g.step(Step{After: g.between(0, 5*time.Second), Action: Join, Nodes: g.pickNodes(3)})
	g.awaitRecovery()
	g.maybeClients(false)
}

// planRollingKill kills and restarts every member in turn, and waits only for
// WaitReady on the new process. No data may be lost.
func (g *generator) planRollingKill() {
	g.groupOf(2 + g.IntN(4))
	downtime := []time.Duration{0, 0, 3 * time.Second}[g.IntN(3)]
	for _, i := range g.pickNodes(g.script.Nodes) {
		g.step(Step{Action: Kill, Node: i})
		g.step(Step{After: g.between(0, downtime), Action: Start, Node: i})
		g.step(Step{Action: AwaitReady, Node: i})
	}
	g.step(Step{After: 2 * time.Second, Action: Wait})
	g.maybeClients(false)
}

// planPair injects one fault at a time into a cluster of two members. Both
// members store every key, so no data may be lost.
func (g *generator) planPair() {
	g.groupOf(2)
	both := []int{0, 1}
	for range 2 + g.IntN(3) {
		i := g.IntN(2)
		length := g.between(0, 6*time.Second)
		fault := []Action{KillLeader, Kill, Vanish, Leave, Pause, Partition}[g.IntN(6)]
		g.step(Step{After: g.between(shortWait, longWait), Action: fault, Node: i, Nodes: []int{i}})
		switch fault {
		case Pause:
			g.step(Step{After: length, Action: Resume, Node: i})
		case Partition:
			if g.IntN(2) == 0 {
				g.step(Step{After: g.between(0, 3*time.Second), Action: Restart, Node: i})
			}
			g.step(Step{After: 2 * length, Action: Heal})
		default:
			g.step(Step{After: length, Action: Join, Nodes: both})
		}
		g.step(Step{Action: Converge})
	}
	g.maybeClients(false)
}

// fixedRestartInPartition cuts off the leader and another voter. It restarts
// the other three members, which found a new group. The old group must grant no
// leases by then, and the writes to the new group must survive the heal.
func (g *generator) fixedRestartInPartition() {
	s := g.script
	s.Nodes = 5
	s.ReplicationFactor = 2
	s.Group.Options.MinMembers = 3
	s.Group.MayLose = true
	s.Steps = []Step{
		{After: 3 * time.Second, Action: RankByRole},
		{Action: Partition, Nodes: []int{0, 1}},
		{Action: Restart, Node: 2},
		{Action: Restart, Node: 3},
		{Action: Restart, Node: 4},
		{After: 15 * time.Second, Action: Heal},
		{After: 5 * time.Second, Action: Wait},
	}
	g.linearClients()
}

// fixedPauseChain stops two of five members and then pauses two others for two
// seconds each. There is no traffic and no process dies, so every key must
// survive.
func (g *generator) fixedPauseChain() {
	s := g.script
	s.Nodes = 5
	s.ReplicationFactor = 2
	s.Steps = []Step{
		{After: 3 * time.Second, Action: RankByRole},
		{Action: Pause, Node: 4},
		{Action: Pause, Node: 3},
		{After: 3 * time.Second, Action: Pause, Node: 2},
		{After: 2 * time.Second, Action: Resume, Node: 2},
		{After: 3 * time.Second, Action: Pause, Node: 1},
		{After: 2 * time.Second, Action: Resume, Node: 1},
	}
}
