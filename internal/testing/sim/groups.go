package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

const (
	// contactTime is how long a new process must be connected to a member of a
	// group before the checker assumes that it has learned of the group.
	contactTime = 3 * time.Second
	// foundingTime is the longest time from the decision to found a group until
	// a node reports the group's generation.
	foundingTime = 5 * time.Second
	// countingTime is the longest time from the first read of an emptied cache
	// until the loss appears in GroupsLost.
	countingTime = time.Second
)

// A groupLog records the consensus groups of a run and the data losses that the
// checker must allow for. Times are relative to the start of the run.
type groupLog struct {
	processes   map[*peercache.Node]*process
	generations map[uint64]*generation
	ranking     []int           // node numbers in the order set by RankByRole, or nil
	deaths      int             // number of processes killed or shut down
	groupsLost  int64           // sum of GroupsLost over all processes
	losses      []time.Duration // times at which permitted losses were observed
	// mayFoundUntil is the time until which a new group counts as legitimately
	// founded.
	mayFoundUntil time.Duration
	refounded     bool // whether a group was legitimately founded after startup
	violated      bool // whether a guarantee of the group has been violated
}

// A process is the observed state of one node, from its start to its death.
type process struct {
	number     int
	paused     bool
	stats      peercache.ConsensusStats // latest sample
	joined     bool                     // whether the process has ever held a lease
	reached    bool                     // whether the process has learned of a group
	isolatedAt time.Duration            // last time without contact to a group member
}

// A generation is the observed state of one consensus group.
type generation struct {
	founded bool // whether new processes legitimately founded the group
	leased  bool // whether the group has ever granted a lease
}

// watchGroups samples the nodes' groups in the background until the returned
// function is called.
func (w *World) watchGroups() (stop func()) {
	if !w.script.linearizable() {
		return func() {}
	}
	w.mu.Lock()
	w.groups.processes = make(map[*peercache.Node]*process)
	w.groups.generations = make(map[uint64]*generation)
	w.mu.Unlock()
	done := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			w.sampleGroups()
			select {
			case <-done:
				return
			case <-time.After(watchInterval):
			}
		}
	})
	return func() {
		close(done)
		wg.Wait()
	}
}

// sampleGroups reads the group state of all running nodes at one instant of
// virtual time. It checks that at most one group is active, and that no data
// was lost without a death.
func (w *World) sampleGroups() {
	if !w.script.linearizable() {
		return
	}
	stats := make(map[*peercache.Node]peercache.ConsensusStats)
	for _, node := range w.activeNodes() {
		stats[node] = node.ConsensusStats()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	var running []*process
	for _, m := range w.members {
		if !m.running {
			continue
		}
		p := w.groups.processes[m.node]
		if p == nil {
			p = &process{number: m.number, isolatedAt: time.Since(w.startTime)}
			w.groups.processes[m.node] = p
		}
		s, sampled := stats[m.node]
		p.paused = !sampled
		if sampled {
			w.recordSampleLocked(p, s)
		}
		running = append(running, p)
	}
	w.recordIsolationLocked(running)
	w.checkOneGroupLocked(running)
}

// activeNodes returns the nodes that are running and not paused.
func (w *World) activeNodes() (nodes []*peercache.Node) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, m := range w.members {
		if m.running && !m.paused {
			nodes = append(nodes, m.node)
		}
	}
	return nodes
}

// recordSampleLocked stores s as the latest state of p, and records any new
// group or data loss that s reveals.
func (w *World) recordSampleLocked(p *process, s peercache.ConsensusStats) {
	log := &w.groups
	now := time.Since(w.startTime)
	if lost := s.GroupsLost - p.stats.GroupsLost; lost > 0 {
		w.tracefLocked("n%d lost %d groups", p.number, lost)
		log.groupsLost += lost
		if w.script.Group.MayLose && log.deaths > 0 {
			log.losses = append(log.losses, now)
		} else {
			w.violateGroupLocked("group lost", "n%d lost %d groups at %v, after %d deaths",
				p.number, lost, now, log.deaths)
		}
	}
	if s.Generation != p.stats.Generation || (s.LeaseLeft > 0) != (p.stats.LeaseLeft > 0) {
		w.tracefLocked("n%d is in group %x, epoch %d, lease %v", p.number, s.Generation, s.Epoch, s.LeaseLeft)
	}
	s.GroupsLost = max(s.GroupsLost, p.stats.GroupsLost)
	p.stats = s
	if s.Generation == 0 {
		return
	}
	g := log.generations[s.Generation]
	if g == nil {
		g = &generation{founded: !p.joined && now < log.mayFoundUntil}
		log.generations[s.Generation] = g
	}
	if s.LeaseLeft > 0 {
		if g.founded && !g.leased {
			log.refounded = true
			if w.script.Group.MayLose {
				log.losses = append(log.losses, now)
			}
		}
		p.joined = true
		g.leased = true
	}
}

// recordIsolationLocked records whether new processes may found a group now.
// They may if no member of a group is alive, or if MinMembers of them have never
// reached such a member.
func (w *World) recordIsolationLocked(running []*process) {
	now := time.Since(w.startTime)
	isolated := 0
	for _, p := range running {
		inContact := slices.ContainsFunc(running, func(o *process) bool {
			return o.joined && !o.paused && !w.isCutLocked(w.members[p.number], w.members[o.number])
		})
		if !inContact || p.paused {
			p.isolatedAt = now
		}
		p.reached = p.reached || p.joined || now-p.isolatedAt > contactTime
		if !p.reached && !inContact {
			isolated++
		}
	}
	// A process that is still in Start or New may already take part in founding.
	for _, m := range w.members {
		if m.starting && !slices.ContainsFunc(running, func(o *process) bool {
			return o.joined && !o.paused && !w.isCutLocked(m, w.members[o.number])
		}) {
			isolated++
		}
	}
	if isolated >= w.script.minMembers() || !slices.ContainsFunc(running, func(p *process) bool { return p.joined }) {
		w.groups.mayFoundUntil = now + foundingTime
	}
}

// checkOneGroupLocked checks that all processes with a lease are in the same
// group. It ignores paused processes, whose frozen clocks extend their leases.
func (w *World) checkOneGroupLocked(running []*process) {
	active := make(map[uint64][]int)
	for _, p := range running {
		if !p.paused && p.stats.LeaseLeft > 0 {
			active[p.stats.Generation] = append(active[p.stats.Generation], p.number)
		}
	}
	if len(active) > 1 && (!w.groups.refounded || !w.script.allowsTwoGroups()) {
		w.violateGroupLocked("multiple active groups", "nodes %v hold leases of different groups at %v",
			slices.Collect(maps.Values(active)), time.Since(w.startTime))
	}
}

// violateGroupLocked records a violation, unless the run already has a
// violation of the same kind.
func (w *World) violateGroupLocked(kind, format string, args ...any) {
	w.groups.violated = true
	if !slices.ContainsFunc(w.findings.violations, func(v Violation) bool { return v.Kind == kind }) {
		w.violateLocked(kind, format, args...)
	}
}

// mayBeLost reports whether a permitted data loss can have removed the value
// stored by write before op took effect. write may be nil.
func (l *groupLog) mayBeLost(write, op *Op) bool {
	return write != nil && slices.ContainsFunc(l.losses, func(at time.Duration) bool {
		return write.Call.At <= at && (op.Outcome == Unknown || op.Return.At >= at-countingTime)
	})
}

// staticValues returns the contents of cacheStatic. Each value equals its key.
func (s *Script) staticValues() map[string]string {
	values := make(map[string]string)
	for i := range s.Group.StaticKeys {
		values[fmt.Sprint("k", i)] = fmt.Sprint("k", i)
	}
	return values
}

// writeStaticKeys fills cacheStatic before the first fault.
func (w *World) writeStaticKeys() {
	if w.script.Group.StaticKeys == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	if err := w.members[0].caches[cacheStatic].SetMany(ctx, w.script.staticValues()); err != nil {
		w.violate("write failed", "static keys: %v", err)
	}
}

// readStaticKeys reads cacheStatic through every node after all faults have
// healed. Unless a new group was legitimately founded, or the nodes have
// counted a permitted loss, no key may be missing. A loss removes all keys.
func (w *World) readStaticKeys(ctx context.Context) {
	if w.script.Group.StaticKeys == 0 {
		return
	}
	keys := slices.Sorted(maps.Keys(w.script.staticValues()))
	for _, m := range w.members {
		found, err := m.caches[cacheStatic].LookupMany(ctx, keys)
		if err != nil {
			w.violate("read failed", "static keys on n%d: %v", m.number, err)
			return
		}
		for _, key := range keys {
			if value, ok := found[key]; ok && value != key {
				w.violate("unknown value", "static key %s is %q on n%d", key, value, m.number)
			}
		}
		w.sampleGroups()
		w.mu.Lock()
		log := &w.groups
		permitted := len(log.losses) > 0 && len(found) == 0
		if len(found) < len(keys) && !permitted {
			w.violateGroupLocked("values lost", "n%d lacks %d static keys; %d deaths, GroupsLost %d",
				m.number, len(keys)-len(found), log.deaths, log.groupsLost)
		}
		w.mu.Unlock()
	}
}

// groupStep executes the actions that only the plans in groupPlans use.
func (w *World) groupStep(s Step) {
	m := w.members[s.Node]
	switch s.Action {
	case StartWithoutCaches:
		w.background.Wait()
		w.mu.Lock()
		m.deferCaches = !m.running
		w.startLocked(m)
		w.mu.Unlock()
	case CreateCaches:
		w.background.Wait()
		w.createDeferredCaches(m)
	case RankByRole:
		var ranking []int
		for _, i := range slices.Concat(w.nodesInRole(leader), w.nodesInRole(voters)) {
			if !slices.Contains(ranking, i) {
				ranking = append(ranking, i)
			}
		}
		for i := range w.members {
			if !slices.Contains(ranking, i) {
				ranking = append(ranking, i)
			}
		}
		w.mu.Lock()
		w.groups.ranking = ranking
		w.mu.Unlock()
	case KillLeader:
		for _, i := range w.nodesInRole(leader) {
			w.kill(w.members[i], false)
		}
	case AwaitReady:
		w.background.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), convergeTimeout)
		defer cancel()
		if err := m.node.WaitReady(ctx); err != nil {
			w.violate("not ready", "n%d: %v\n%s", m.number, err, w.describe())
		}
	case AwaitConsensusLeases:
		w.background.Wait()
		lacksLease := func(n *peercache.Node) bool { return n.ConsensusStats().LeaseLeft == 0 }
		for start := time.Now(); slices.ContainsFunc(w.activeNodes(), lacksLease); time.Sleep(watchInterval) {
			if time.Since(start) > s.Time {
				w.violate("no recovery", "some nodes have no lease after %v:\n%s", s.Time, w.describe())
				return
			}
		}
	}
}

// renumber translates the node numbers of a step that follows RankByRole.
func (w *World) renumber(s Step) Step {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ranking := w.groups.ranking; ranking != nil {
		s.Node = ranking[s.Node]
		s.Other = ranking[s.Other]
		s.Nodes = slices.Clone(s.Nodes)
		for k, i := range s.Nodes {
			s.Nodes[k] = ranking[i]
		}
	}
	return s
}

// createDeferredCaches creates the caches on m's node if the node was started
// without them.
func (w *World) createDeferredCaches(m *member) {
	w.mu.Lock()
	node := m.node
	deferred := m.running && m.caches == nil
	w.mu.Unlock()
	if !deferred {
		return
	}
	caches, err := w.createCaches(m, node)
	w.mu.Lock()
	defer w.mu.Unlock()
	if err != nil {
		w.violateLocked("start", "n%d failed to create its caches: %v", m.number, err)
	}
	m.caches = caches
	w.changedLocked()
}
