package sim

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/peercache/peercache"
)

// step does one step of the script. Whatever makes no sense at that moment is
// left out.
func (w *World) step(s Step) {
	w.note("step %v", s)
	one, other := w.members[s.Node], w.members[s.Other]
	switch s.Action {
	case Kill:
		w.kill(one, false)
	case Vanish:
		w.kill(one, true)
	case Restart:
		w.kill(one, false)
		w.start(one)
	case Start:
		w.start(one)
	case Pause:
		w.pause(one)
	case Resume:
		w.resume(one)
	case Join:
		for _, i := range s.Nodes {
			w.start(w.members[i])
		}
	case Leave:
		for _, i := range s.Nodes {
			w.shutdown(w.members[i])
		}
	case Cut:
		w.cut(func(cuts map[[2]int]bool) { cuts[[2]int{s.Node, s.Other}], cuts[[2]int{s.Other, s.Node}] = true, true })
		w.net.Cut(one.host.Name(), other.host.Name())
	case CutOneWay:
		w.cut(func(cuts map[[2]int]bool) { cuts[[2]int{s.Node, s.Other}] = true })
		w.net.CutOneWay(one.host.Name(), other.host.Name())
	case Resets:
		w.cut(func(cuts map[[2]int]bool) { cuts[[2]int{s.Node, s.Other}], cuts[[2]int{s.Other, s.Node}] = true, true })
		w.net.Resets(one.host.Name(), other.host.Name(), true)
	case Split:
		w.split(s.Nodes)
	case Isolate:
		w.split(w.inGroup(leader))
	case KillVoters:
		w.killVoters(one)
	case Heal:
		w.healLinks()
	case Reset:
		w.disturb() // whose load it was waiting for may be asked no more
		w.net.Reset(one.host.Name(), other.host.Name())
	case Slow:
		w.setSlow(s)
		w.net.Delay(one.host.Name(), other.host.Name(), s.Time)
	case Skew:
		w.skew(one, s)
	case Backup:
		w.backUp(one)
	case Restore:
		w.restore(one)
	case Found:
		w.refound(one)
	case Lose:
		w.packets.lost.Store(uint64(s.Count))
	case Voted:
		w.awaitVoted()
	case Whole:
		most := s.Time
		if most == 0 {
			most = wholeTime
			w.background.Wait()
		}
		if !w.waitWhole(most) {
			w.violate("agree", "the nodes do not agree within %v:\n%s", most, w.describe())
		}
	}
}

// refound founds the group of linearizable caches anew, as a person does who knows that others are dead.
func (w *World) refound(m *member) {
	w.mu.Lock()
	node, running := m.node, m.running
	w.mu.Unlock()
	if running {
		w.background.Go(func() { w.note("n%d founds the group anew: %v", m.number, node.ResetGroup(context.Background())) })
	}
}

// inGroup lists the running nodes that take themselves for one of some members of the group.
func (w *World) inGroup(some func(peercache.GroupStats) []peercache.Member) (numbers []int) {
	for _, m := range w.members {
		w.mu.Lock()
		node, running := m.node, m.running
		w.mu.Unlock()
		if running && slices.ContainsFunc(some(node.Group()), func(o peercache.Member) bool { return o.Incarnation == node.Self().Incarnation }) {
			numbers = append(numbers, m.number)
		}
	}
	return numbers
}

func leader(g peercache.GroupStats) []peercache.Member { return []peercache.Member{g.Leader} }

func voters(g peercache.GroupStats) []peercache.Member { return g.Voters }

// awaitVoted waits until the group would survive another death.
func (w *World) awaitVoted() {
	for began := time.Now(); !w.voted(); time.Sleep(watchEvery) {
		if time.Since(began) > wholeTime {
			w.violate("agree", "the group is not whole within %v:\n%s", wholeTime, w.describe())
			return
		}
	}
}

// voted reports whether all nodes are ready in one epoch and know a leader, and three of them are the voters.
func (w *World) voted() bool {
	var nodes []*peercache.Node
	w.mu.Lock()
	for _, m := range w.members {
		nodes = append(nodes, m.node)
	}
	w.mu.Unlock()
	first := nodes[0].Group()
	differs := func(n *peercache.Node) bool {
		g := n.Group()
		return g.Generation != first.Generation || g.Epoch != first.Epoch || g.Leader.Name == "" || len(g.Voters) != 3
	}
	return !slices.ContainsFunc(nodes, differs) && len(w.inGroup(voters)) == 3 && agree(nodes)
}

// killVoters kills two of the three voters, and spares one member.
func (w *World) killVoters(spared *member) {
	victims := slices.DeleteFunc(w.inGroup(voters), func(i int) bool { return i == spared.number })
	for _, i := range victims[:min(2, len(victims))] {
		w.kill(w.members[i], false)
	}
}

// healLinks ends all cuts and resets of links.
func (w *World) healLinks() {
	w.cut(func(cuts map[[2]int]bool) { clear(cuts) })
	w.net.HealAll()
	for _, one := range w.members {
		for _, other := range w.members[:one.number] {
			w.net.Resets(one.host.Name(), other.host.Name(), false)
		}
	}
}

// killedLocked notes which keys lose an owner with a member.
func (w *World) killedLocked(m *member) {
	keys := make(map[[2]string]bool)
	for _, call := range slices.Concat(w.script.Clients...) {
		for _, key := range call.Keys {
			keys[[2]string{call.Cache, key}] = true
		}
	}
	for k := range keys {
		if slices.ContainsFunc(m.node.Owners(k[0], k[1]), func(o peercache.Member) bool { return o.Addr == addrOf(m.number) }) {
			w.unrest.killedAt[k] = append(w.unrest.killedAt[k], time.Since(w.began))
		}
	}
}

// kill ends a node's process. With silent no other is told.
func (w *World) kill(m *member, silent bool) {
	w.mu.Lock()
	if !m.running {
		w.mu.Unlock()
		return
	}
	m.running, m.paused = false, false
	w.killedLocked(m)
	w.outLocked(m)
	w.changedLocked()
	w.mu.Unlock()
	if silent {
		m.host.Vanish()
	} else {
		m.host.Crash()
	}
	m.node.Close()
}

// start starts a node in the background.
func (w *World) start(m *member) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.startLocked(m)
}

func (w *World) startLocked(m *member) {
	if m.running || m.starting {
		m.again = m.leaving
		return
	}
	m.starting = true
	w.disturbLocked()
	w.background.Go(func() {
		node, caches, err := w.startNode(m)
		w.mu.Lock()
		defer w.mu.Unlock()
		m.starting = false
		if err != nil {
			w.found.violations = append(w.found.violations, Violation{Kind: "start", Text: fmt.Sprintf("n%d does not start: %v", m.number, err)})
			return
		}
		m.node, m.caches, m.running, m.paused, m.leaving, m.fresh = node, caches, true, false, false, true
		w.setDomainLocked(m, 0)
		m.last, m.touched = 0, time.Since(w.began)
		w.joinedLocked(m)
		w.changedLocked()
	})
}

// joinedLocked puts a node that has just started into the domain of the
// others, when they have one and are well.
func (w *World) joinedLocked(m *member) {
	if len(w.links.cuts) > 0 {
		return
	}
	domain := 0
	for _, other := range w.members {
		if other == m || !other.running {
			continue
		}
		if other.out || other.domain == 0 || domain != 0 && other.domain != domain {
			return
		}
		domain = other.domain
	}
	if !m.out {
		w.setDomainLocked(m, domain)
	}
}

func (w *World) startNode(m *member) (*peercache.Node, map[string]*peercache.Cache[string], error) {
	config, err := w.config(m)
	if err != nil {
		return nil, nil, err
	}
	node, err := peercache.Start(context.Background(), config)
	if err != nil {
		return nil, nil, err
	}
	caches := make(map[string]*peercache.Cache[string])
	if w.bare(m.number) {
		return node, caches, nil
	}
	names := cacheNames
	if w.script.agreed() {
		names = agreedNames
	}
	for _, name := range names {
		var options peercache.Options[string]
		if isAgreed(name) {
			options.Consistency, options.OnQuorumLoss = peercache.Linearizable, peercache.QuorumLossFail
		}
		switch name {
		case cacheTight:
			options.MaxBytes = tightBytes
		case cacheFull:
			options.MaxBytes = fullBytes
		}
		if hasLoader(name) {
			options.Load = func(ctx context.Context, key string) (string, error) { return w.load(ctx, m, name, key) }
		}
		cache, err := peercache.New(node, name, options)
		if err != nil {
			node.Close()
			return nil, nil, err
		}
		caches[name] = cache
	}
	return node, caches, nil
}

// silence is from what delay on the other end of a link seems silent.
const silence = 500 * time.Millisecond

// setSlow notes that a link is slow from now on, or is not any more: what was
// sent before stays slow. A member that is slow to reach more than one other is as good as
// cut off.
func (w *World) setSlow(s Step) {
	w.mu.Lock()
	defer w.mu.Unlock()
	link := [2]int{s.Node, s.Other}
	if s.Time < silence {
		if until, slow := w.links.slowed[link]; slow && until == forEver {
			w.links.slowed[link] = time.Since(w.began) + w.links.lastSlow
		}
		return
	}
	w.links.slow, w.links.lastSlow = true, max(w.links.lastSlow, s.Time)
	w.links.slowed[link] = forEver
	w.disturbLocked()
	if w.apartLocked() {
		for _, m := range w.members {
			w.setDomainLocked(m, 0)
		}
	}
}

const forEver time.Duration = math.MaxInt64

// apartLocked reports whether more than one link is so slow that its ends may
// take each other for dead.
func (w *World) apartLocked() bool {
	slow := 0
	for _, until := range w.links.slowed {
		if until > time.Since(w.began) {
			slow++
		}
	}
	return slow > 1
}

func (w *World) endSlow() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.links.slow = false
	for link := range w.links.slowed {
		w.links.slowed[link] = time.Since(w.began) + w.links.lastSlow
	}
}

func (w *World) pause(m *member) {
	w.mu.Lock()
	if !m.running || m.paused {
		w.mu.Unlock()
		return
	}
	m.paused, m.touched = true, time.Since(w.began)
	w.outLocked(m)
	w.mu.Unlock()
	m.host.Pause()
}

func (w *World) resume(m *member) {
	m.host.Resume()
	w.mu.Lock()
	defer w.mu.Unlock()
	if m.paused && m.domain == 0 && len(w.links.cuts) == 0 && !w.links.slow && !m.skewed {
		m.back = m.last
	}
	m.paused, m.touched = false, time.Since(w.began)
	w.changedLocked()
}

// shutdown lets a node leave in the background.
func (w *World) shutdown(m *member) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !m.running || m.leaving {
		return
	}
	m.leaving = true
	w.disturbLocked()
	w.partLocked()
	// It may have been the last heir of another one that leaves.
	if slices.ContainsFunc(w.members, func(m *member) bool { return m.running && m.leaving && !w.hasHeirLocked(m) }) {
		w.lossLocked()
	}
	node := m.node
	w.background.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), leaveTime)
		defer cancel()
		err := node.Shutdown(ctx)
		w.mu.Lock()
		defer w.mu.Unlock()
		if m.node != node || !m.running {
			return // it was killed meanwhile
		}
		w.noteLocked("n%d has left: %v", m.number, err)
		m.running, m.leaving, m.paused = false, false, false
		m.host.Resume()
		if err != nil {
			w.outLocked(m)
		}
		w.setDomainLocked(m, 0)
		if m.again {
			m.again = false
			w.startLocked(m)
		}
		w.changedLocked()
	})
}

// split cuts some nodes from all others, and ends other cuts.
func (w *World) split(nodes []int) {
	in := make(map[int]bool)
	for _, i := range nodes {
		in[i] = true
	}
	var side, rest []string
	for i := range w.members {
		if in[i] {
			side = append(side, hostOf(i))
		} else {
			rest = append(rest, hostOf(i))
		}
	}
	w.cut(func(cuts map[[2]int]bool) {
		clear(cuts)
		for i := range w.members {
			for j := range w.members {
				if in[i] != in[j] {
					cuts[[2]int{i, j}] = true
				}
			}
		}
	})
	w.net.Partition(side, rest)
}

// farOff is from where on a clock keeps its node out of the tables.
const farOff = 400 * time.Millisecond

func (w *World) skew(m *member, s Step) {
	w.mu.Lock()
	m.skewed, m.touched = s.Time.Abs() > farOff, time.Since(w.began)
	if m.skewed && m.running {
		w.outLocked(m)
	}
	w.disturbLocked()
	w.mu.Unlock()
	m.host.SetSkew(s.Time)
}
