package sim

import (
	"maps"
	"slices"
	"time"
)

// plans maps the name of each fault scenario to the function that generates its
// steps. Seeds select plans by their position in sorted order, so adding a plan
// changes the scripts of existing seeds.
var plans = map[string]func(*generator){
	"cacheless":   (*generator).planCacheless,
	"late":        (*generator).planLate,
	"loads":       (*generator).planLoads,
	"calm":        (*generator).planCalm,
	"crash":       (*generator).planCrash,
	"pause":       (*generator).planPause,
	"stop":        (*generator).planStop,
	"deploy":      (*generator).planDeploy,
	"storm":       (*generator).planStorm,
	"split-brain": (*generator).planPartition,
	"links":       (*generator).planLinks,
	"skew":        (*generator).planSkew,
	"wild":        (*generator).planWild,
	"tiny":        (*generator).planTiny,
	"absence":     (*generator).planAbsence,
	"rmw":         (*generator).planReadModifyWrite,
	"instant":     (*generator).planInstant,
	"backup":      (*generator).planBackup,
	"linear":      (*generator).planLinear,

	"dead-conns":   (*generator).planDeadConns,
	"link-relay":   (*generator).planLinkRelay,
	"resets":       (*generator).planResets,
	"sidecars":     (*generator).planSidecars,
	"reboot":       (*generator).planReboot,
	"long-timeout": (*generator).planLongTimeout,
	"fast-timeout": (*generator).planFastTimeout,
	"turnover":     (*generator).planTurnover,
	"clocks":       (*generator).planClocks,
	"state-crash":  (*generator).planStateCrash,
	"handoff":      (*generator).planHandoff,
	"full":         (*generator).planFull,
	"skip":         (*generator).planSkip,
	"large":        (*generator).planLarge,

	"fleet":          (*generator).planFleet,
	"fleet-counters": (*generator).planFleetCounters,
	"async-counters": (*generator).planAsyncCounters,
	"fleet-leases":   (*generator).planFleetLeases,

	"lease-nodes":    (*generator).planLeaseNodes,
	"lease-links":    (*generator).planLeaseLinks,
	"lease-retries":  (*generator).planLeaseRetries,
	"lease-churn":    (*generator).planLeaseChurn,
	"lease-absent":   (*generator).planLeaseAbsent,
	"lease-writers":  (*generator).planLeaseWriters,
	"lease-throttle": (*generator).planLeaseThrottle,
	"lease-aside":    (*generator).planLeaseAside,
	"lease-tiny":     (*generator).planLeaseTiny,
	"lease-restore":  (*generator).planLeaseRestore,

	"tags-nodes":   combine((*generator).useTags, (*generator).nodeFaults),
	"tags-links":   combine((*generator).useTags, (*generator).linkFaults),
	"tags-clocks":  combine((*generator).useTags, (*generator).clockFaults),
	"tags-storage": combine((*generator).useTags, (*generator).storageFaults),
	"outage-nodes": combine((*generator).useOutages, (*generator).nodeFaults),
	"outage-any":   combine((*generator).useOutages, (*generator).anyFaults),
	"refresh":      combine((*generator).useRefresh, (*generator).anyFaults),
	"source-lag":   combine((*generator).useLaggingSource, (*generator).anyFaults),

	"refresh-evict": (*generator).planRefreshEvict,
	"batches":       combine((*generator).useFailingBatches, (*generator).anyFaults),
	"derived":       combine((*generator).useDerived, (*generator).smallSkewOrAnyFaults),
	"derived-lag":   combine((*generator).useLaggingDerived, (*generator).smallSkewOrAnyFaults),

	"overload":          combine((*generator).useTagsOrLag, (*generator).overloadFaults),
	"linear-overload":   (*generator).planLinearOverload,
	"overload-own":      perCall((*generator).useTags, (*generator).overloadFaults),
	"overload-releases": withReleases(combine((*generator).useTags, (*generator).overloadFaults)),

	"own-nodes":        perCall((*generator).useTags, (*generator).nodeFaults),
	"own-any":          perCall((*generator).useTags, (*generator).anyFaults),
	"own-lag":          perCall((*generator).useLaggingSource, (*generator).anyFaults),
	"own-short-wait":   withShortWait(perCall((*generator).useTagsOrLag, (*generator).anyFaults)),
	"own-releases":     withReleases(withShortWait(perCall((*generator).useTagsOrLag, (*generator).anyFaults))),
	"releases":         withReleases(combine((*generator).useTagsOrLag, (*generator).anyFaults)),
	"releases-refresh": withReleases(combine((*generator).useRefresh, (*generator).anyFaults)),
	"releases-derived": withReleases(
		withShortWait(perCall((*generator).useDerived, (*generator).smallSkewOrAnyFaults)),
	),
	"own-listed":  perCall((*generator).useListedErrors, (*generator).anyFaults),
	"own-hurried": withHurry(perCall((*generator).useTagsOrLag, (*generator).anyFaults)),
	"hurried":     withHurry(combine((*generator).useTagsOrLag, (*generator).anyFaults)),
	"own-derived": perCall((*generator).useDerived, (*generator).smallSkewOrAnyFaults),

	"wide":        withBatches(withHurry(combine((*generator).useTagsOrLag, (*generator).anyFaults))),
	"wide-outage": withBatches(combine((*generator).useOutages, (*generator).anyFaults)),
	"wide-own":    withBatches(withHurry(perCall((*generator).useTagsOrLag, (*generator).anyFaults))),
}

// knownFailing maps the plans that are known to fail to the reason. These plans
// run only when requested by name.
var knownFailing = map[string]string{}

// expensivePlans lists the plans that have many nodes, span minutes or transfer
// gigabytes. Seeds select them less often than other plans.
var expensivePlans = []string{
	"absence", "backup", "dead-conns", "fleet", "fleet-counters", "fleet-leases", "large",
	"overload", "linear-overload", "overload-own", "overload-releases", "lease-aside", "state-crash",
	"handoff", "full", "skip",
}

// linearPlan is the name of the plan for Linearizable caches. One seed in 25
// selects it.
const linearPlan = "linear"

// planNames returns the sorted names of all plans except linearPlan and the
// plans in knownFailing.
func planNames() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(plans)), func(name string) bool {
		return knownFailing[name] != "" || name == linearPlan
	})
}

const (
	shortWait = 50 * time.Millisecond
	longWait  = 1500 * time.Millisecond
)

// planCalm injects either no faults or light gossip packet loss.
func (g *generator) planCalm() {
	if g.IntN(2) == 0 {
		g.step(Step{Action: DropGossip, Count: g.IntN(20)})
	}
	g.step(Step{After: g.between(200*time.Millisecond, 2*time.Second), Action: Wait})
}

// planLoads uses slow loaders, so that deletes and crashes overlap with loads.
func (g *generator) planLoads() {
	g.script.MaxLoadTime = g.between(200*time.Millisecond, time.Second)
	if g.IntN(2) == 0 {
		g.planCrash()
		return
	}
	g.step(Step{After: g.between(time.Second, 3*time.Second), Action: Wait})
}

// planCacheless creates the caches on only one or two nodes, and then follows
// planCalm, planCrash or planLinkRelay.
func (g *generator) planCacheless() {
	g.script.Cacheless = g.pickNodes(g.script.Nodes - 1 - g.IntN(2))
	[]func(){g.planCalm, g.planCrash, g.planLinkRelay}[g.IntN(3)]()
}

// planLate delays one direction of a link so much that requests arrive after
// their sender has timed out.
func (g *generator) planLate() {
	for range 1 + g.IntN(2) {
		pair := g.pickNodes(2)
		g.step(Step{After: g.between(shortWait, 500*time.Millisecond), Action: Slow, Node: pair[0], Other: pair[1],
			Time: g.between(2600*time.Millisecond, 4*time.Second)})
		g.step(Step{After: g.between(time.Second, 3*time.Second), Action: Slow, Node: pair[0], Other: pair[1]})
	}
	g.step(Step{After: 4 * time.Second, Action: Wait})
}

// planCrash kills and restarts nodes one at a time.
func (g *generator) planCrash() {
	for range 1 + g.IntN(2) {
		i := g.IntN(g.script.Nodes)
		action := []Action{Kill, Kill, Vanish, Restart}[g.IntN(4)]
		g.step(Step{After: g.between(shortWait, longWait), Action: action, Node: i})
		if action != Restart {
			g.step(Step{After: g.between(shortWait, 4*time.Second), Action: Start, Node: i})
		}
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Converge})
	}
}

// planPause pauses nodes one at a time. Some pauses are long enough for the
// node to be declared dead.
func (g *generator) planPause() {
	for range 1 + g.IntN(3) {
		i := g.IntN(g.script.Nodes)
		g.step(Step{After: g.between(shortWait, longWait), Action: Pause, Node: i})
		length := g.between(200*time.Millisecond, 4*time.Second)
		if g.IntN(5) == 0 {
			length = g.between(4*time.Second, 40*time.Second)
		}
		g.step(Step{After: length, Action: Resume, Node: i})
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Converge})
	}
}

// planStop pauses several nodes until they are declared dead. The paused nodes
// may include all owners of a key. In some scripts the other nodes are replaced
// one by one in the meantime, so the paused nodes resume with a routing table
// of members that no longer exist.
func (g *generator) planStop() {
	s := g.script
	s.Nodes = max(s.Nodes, 4)
	nodes := g.pickNodes(s.Nodes)
	count := 1 + g.IntN(s.Nodes-2)
	replaced := 0
	if g.IntN(2) == 0 {
		count = 1 + g.IntN(2)
		replaced = 1 + g.IntN(s.Nodes-count)
	}
	stopped := nodes[:count]
	others := nodes[count:]
	g.step(Step{After: g.between(shortWait, longWait), Action: Wait})
	for _, i := range stopped {
		g.step(Step{After: g.between(0, shortWait), Action: Pause, Node: i})
	}
	g.step(Step{After: g.between(2*time.Second, 5*time.Second), Action: Wait})
	for _, i := range others[:replaced] {
		g.step(Step{Action: Leave, Nodes: []int{i}})
		g.step(Step{After: g.between(0, time.Second), Action: Join, Nodes: []int{i}})
		// A starting node waits up to 5 seconds for the paused seeds.
		g.step(Step{After: g.between(time.Second, 8*time.Second), Action: Wait})
	}
	for _, i := range stopped {
		g.step(Step{After: g.between(0, shortWait), Action: Resume, Node: i})
	}
	g.step(Step{After: g.between(0, time.Second), Action: Converge})
}

// planDeploy simulates a rolling deployment, in which nodes shut down
// gracefully and restart one at a time.
func (g *generator) planDeploy() {
	for _, i := range g.pickNodes(1 + g.IntN(3)) {
		g.step(Step{After: g.between(shortWait, 500*time.Millisecond), Action: Leave, Nodes: []int{i}})
		g.step(Step{After: g.between(0, 500*time.Millisecond), Action: Join, Nodes: []int{i}})
		if g.IntN(2) == 0 {
			g.step(Step{Action: Converge})
		}
	}
}

// planStorm makes several nodes leave at once and then rejoin at once.
func (g *generator) planStorm() {
	for range 2 {
		n := 1 + g.IntN(max(g.script.Nodes-1, 1))
		nodes := g.pickNodes(n)
		g.step(Step{After: g.between(shortWait, 500*time.Millisecond), Action: Leave, Nodes: nodes})
		g.step(Step{After: g.between(0, longWait), Action: Join, Nodes: nodes})
		if g.IntN(2) == 0 {
			g.step(Step{Action: Converge})
		}
	}
}

// planReadModifyWrite makes all clients contend for two keys with conditional
// writes while nodes, including the keys' primary, leave and rejoin.
func (g *generator) planReadModifyWrite() {
	s := g.script
	s.Delay = g.between(0, 5*time.Millisecond)
	s.Jitter = g.between(0, 10*time.Millisecond)
	var length time.Duration
	for range 3 {
		nodes := g.pickNodes(1)
		leave := g.between(shortWait, 300*time.Millisecond)
		join := g.between(200*time.Millisecond, longWait)
		g.step(Step{After: leave, Action: Leave, Nodes: nodes})
		g.step(Step{After: join, Action: Join, Nodes: nodes})
		length += leave + join
	}
	const calls = 200
	for range s.Nodes {
		var client []Call
		for range calls {
			think := time.Duration(g.ExpFloat64() * float64(length/calls)).Round(10 * time.Microsecond)
			kind := []Kind{Get, IfVersion, Update, Update}[g.IntN(4)]
			keys := []string{keyName(cacheStore, g.IntN(2))}
			client = append(client, Call{Think: think, Cache: cacheStore, Keys: keys, Kind: kind})
		}
		s.Clients = append(s.Clients, client)
	}
}

// planInstant runs bursts of Updates on a network without delay, and a Clear at the
// instant of each burst. Only then can an Update commit while a member is applying
// the removal.
func (g *generator) planInstant() {
	const bursts, updates, pause = 12, 40, 50 * time.Millisecond
	s := g.script
	s.Delay = 0
	s.Jitter = 0
	g.step(Step{After: (bursts + 1) * pause, Action: Wait})
	var keys []string
	for i := range writtenKeys {
		keys = append(keys, keyName(cacheStore, i))
	}
	for i := range s.Nodes {
		update := Call{Kind: Update, Cache: cacheStore, Keys: keys[i%len(keys):][:1]}
		first := update
		first.Think = pause
		burst := append([]Call{first}, slices.Repeat([]Call{update}, updates)...)
		s.Clients = append(s.Clients, slices.Repeat(burst, bursts))
	}
	removal := Call{Think: pause, Kind: Clear, Cache: cacheStore, Keys: keys}
	s.Clients = append(s.Clients, slices.Repeat([]Call{removal}, bursts))
}

// planPartition splits the cluster in two, usually for long enough that both
// sides continue independently. Some scripts also kill a node during the
// partition.
func (g *generator) planPartition() {
	s := g.script
	s.Nodes = max(s.Nodes, 4)
	side := g.pickNodes(1 + g.IntN(s.Nodes/2))
	g.step(Step{After: g.between(shortWait, longWait), Action: Partition, Nodes: side})
	g.step(Step{After: g.between(shortWait, 6*time.Second), Action: Wait})
	if g.IntN(4) == 0 {
		i := g.IntN(s.Nodes)
		g.step(Step{Action: []Action{Kill, Restart}[g.IntN(2)], Node: i})
		g.step(Step{After: g.between(shortWait, 3*time.Second), Action: Start, Node: i})
	}
	if g.IntN(2) == 0 {
		for _, i := range side {
			for j := range s.Nodes {
				if i != j {
					g.step(Step{Action: Reset, Node: i, Other: j})
				}
			}
		}
	}
	g.step(Step{After: g.between(0, 3*time.Second), Action: Heal})
	g.step(Step{After: g.between(0, time.Second), Action: Wait})
}

// cutWithShortDeadlines cuts one link until the end of the script. The cut
// lasts longer than replication keeps retrying a write. Writes have short
// deadlines, so they time out before the retries end. The clients stop soon
// after the link is cut.
func (g *generator) cutWithShortDeadlines() {
	s := g.script
	s.Nodes = max(s.Nodes, 3)
	s.WriteTimeout = g.between(500*time.Millisecond, time.Second)
	pair := g.pickNodes(2)
	at := g.between(shortWait, longWait)
	g.step(Step{After: at, Action: Cut, Node: pair[0], Other: pair[1]})
	g.step(Step{After: g.between(5*time.Second, 7*time.Second), Action: Wait})
	g.clients(at + time.Second)
}

// planLinks cuts links in one or both directions, delays them and resets
// connections, but kills no nodes. A relay path around a cut may cross several
// slow links, so the sum of all delays is capped at the limit for a single
// link.
func (g *generator) planLinks() {
	if g.IntN(3) == 0 {
		g.cutWithShortDeadlines()
		return
	}
	slowest := 200 * time.Millisecond
	for range 2 + g.IntN(4) {
		pair := g.pickNodes(2)
		s := Step{After: g.between(shortWait, longWait), Node: pair[0], Other: pair[1]}
		switch g.IntN(5) {
		case 0:
			s.Action = Cut
		case 1:
			s.Action = CutOneWay
		case 2:
			s.Action = Reset
		case 3:
			s.Action = Slow
			s.Time = g.between(slowest/20, slowest)
			slowest -= s.Time
		case 4:
			s.Action = DropGossip
			s.Count = g.IntN(40)
		}
		g.step(s)
		if s.Action == Cut || s.Action == CutOneWay {
			g.step(Step{After: g.between(shortWait, 5*time.Second), Action: Heal})
		}
	}
}

// planSkew applies small clock offsets to random nodes and sometimes an offset
// beyond the tolerated skew. It then follows planCrash.
func (g *generator) planSkew() {
	for i := range g.script.Nodes {
		if g.IntN(2) == 0 {
			g.step(Step{Action: Skew, Node: i, Time: g.between(-200*time.Millisecond, 200*time.Millisecond)})
		}
	}
	i := g.IntN(g.script.Nodes)
	if g.IntN(2) == 0 {
		after := g.between(shortWait, longWait)
		offset := g.between(-3*time.Second, 3*time.Second)
		g.step(Step{After: after, Action: Skew, Node: i, Time: offset})
		g.step(Step{After: g.between(shortWait, 3*time.Second), Action: Skew, Node: i})
		g.step(Step{Action: Converge})
	}
	g.planCrash()
}

// planWild injects a random, overlapping mix of node and link faults.
func (g *generator) planWild() {
	n := g.script.Nodes
	for range 4 + g.IntN(5) {
		pair := g.pickNodes(2)
		after := time.Duration(g.ExpFloat64() * float64(600*time.Millisecond))
		s := Step{After: after.Round(time.Millisecond), Node: pair[0], Other: pair[1]}
		s.Action = []Action{
			Kill, Vanish, Start, Start, Restart, Pause, Resume, Resume, Join, Leave,
			Cut, CutOneWay, Partition, Heal, Heal, Reset, Slow, DropGossip,
		}[g.IntN(18)]
		switch s.Action {
		case Join:
			s.Nodes = g.pickNodes(n)
		case Leave, Partition:
			s.Nodes = g.pickNodes(1 + g.IntN(n-1))
		case Slow:
			s.Time = g.between(0, 100*time.Millisecond)
		case DropGossip:
			s.Count = g.IntN(50)
		}
		g.step(s)
	}
}

// planTiny gives the nodes so little memory that entries are evicted
// constantly.
func (g *generator) planTiny() {
	g.script.MaxBytes = 64 << 10
	g.script.ValueSize = 2000 + g.IntN(8000)
	switch g.IntN(4) {
	case 0:
		g.planCrash()
	case 1:
		g.planPause()
	case 2:
		g.planDeploy()
	default:
		g.planCalm()
	}
}

// planAbsence pauses or isolates a node for longer than tombstones are kept.
func (g *generator) planAbsence() {
	i := g.IntN(g.script.Nodes)
	absence := g.between(5*time.Minute, 7*time.Minute)
	g.clients(4 * time.Second)
	for c := range g.script.Clients {
		// Schedule three quarters of the calls before the node goes away or
		// just after, and the rest for when the node returns.
		calls := g.script.Clients[c]
		calls[len(calls)*3/4].Think = absence - 2*time.Second
	}
	g.step(Step{After: time.Second, Action: Wait})
	if g.IntN(2) == 0 {
		g.step(Step{Action: Pause, Node: i})
		g.step(Step{After: absence, Action: Resume, Node: i})
	} else {
		g.step(Step{Action: Partition, Nodes: []int{i}})
		g.step(Step{After: absence, Action: Heal})
	}
	g.step(Step{After: 4 * time.Second, Action: Wait})
}
