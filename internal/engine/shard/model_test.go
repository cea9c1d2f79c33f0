package shard

import "slices"

// The model plays the rule on a small cluster, one step at a time and without a goroutine. There
// is one shard with a few keys. What members know of each other spreads by gossip, in any order.
// They are stopped, die, join, leave, are taken for dead while they live, and lose a link in one
// direction. Keys are written, deleted, cleared and evicted, and deletions are forgotten at once.
//
// A node that may serve the shard never has an older value than one that was acknowledged, and
// never lacks a write that a living member has. When the faults end, every holder may serve.

const (
	keys     = 3
	maxNodes = 8
)

// A standing is what members say of one.
type status uint8

const (
	unknown status = iota
	joining
	active
	leaving
	gone
)

// A fact is the latest that is known of a member.
type memberState struct {
	rejoins uint64
	status  status
}

func (f memberState) isAlive() bool { return f.status != unknown && f.status != gone }

func (f memberState) before(o memberState) bool {
	return f.rejoins < o.rejoins || f.rejoins == o.rejoins && f.status < o.status
}

// facts are what one member knows of all, by their numbers.
type memberStates [maxNodes]memberState

// merge takes what another member knows.
func (f *memberStates) merge(o *memberStates) {
	for id := range f {
		if f[id].before(o[id]) {
			f[id] = o[id]
		}
	}
}

// A picture is the cluster as one node sees it. It does not change.
type modelView struct {
	w                 *world
	states            memberStates
	digest            uint64
	owners            []uint64 // that are read from
	target            []uint64 // that will be
	node              *node
	previousConverged bool
}

func (w *world) newView(states memberStates) *modelView {
	p := &modelView{w: w, states: states}
	var current, target []uint64
	for i, f := range states {
		id := uint64(i)
		p.digest += mix(id<<40 | uint64(f.rejoins)<<8 | uint64(f.status))
		if f.status == active || f.status == leaving {
			current = append(current, id)
		}
		if f.status == joining || f.status == active {
			target = append(target, id)
		}
	}
	p.owners, p.target = w.pickOwners(current), w.pickOwners(target)
	return p
}

func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// best returns the members that like the shard best, as many as there are copies.
func (w *world) pickOwners(members []uint64) []uint64 {
	slices.SortFunc(members, func(a, b uint64) int {
		if mix(a+w.seed) < mix(b+w.seed) {
			return -1
		}
		return 1
	})
	return members[:min(w.replicationFactor, len(members))]
}

// Members implements View.
func (p *modelView) Members() (members []Member) {
	for id, f := range p.states {
		if f.isAlive() {
			if p.w.noRejoins {
				f.rejoins = 1
			}
			members = append(members, Member{uint64(id), f.rejoins, f.status == joining && f.rejoins == 1})
		}
	}
	return members
}

// holders are the owners, now and then.
func (p *modelView) holders() []uint64 {
	holders := slices.Clone(p.owners)
	for _, id := range p.target {
		if !slices.Contains(holders, id) {
			holders = append(holders, id)
		}
	}
	return holders
}

// Holds implements View.
func (p *modelView) Holds(id uint64, _ int) bool { return slices.Contains(p.holders(), id) }

// Lasted implements View.
func (p *modelView) PreviousConverged() bool { return p.previousConverged }

// AppendHolders implements View.
func (p *modelView) AppendHolders(list []uint64, _ int) []uint64 {
	return slices.Concat(list, p.holders(), p.node.previousOwners)
}

// takers lists the members that get the writes of a node.
func (n *node) replicationTargets() []uint64 {
	list := n.view.holders()
	for _, id := range n.previousOwners {
		if n.view.states[id].isAlive() && !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return slices.DeleteFunc(list, func(id uint64) bool { return id == n.id })
}

// knows reports whether this picture has all that another one has.
func (p *modelView) includes(o *modelView) bool {
	for id, f := range o.states {
		if p.states[id].before(f) {
			return false
		}
	}
	return true
}

// A write is one of a key, or a Clear. Its version is its place in world.writes: all clocks are
// right.
type write struct {
	key     int // keys: a Clear
	delete  bool
	primary *node
	ackedBy uint64 // the nodes that have confirmed it
	seenBy  uint64 // those that knew of it at some time
	ackView *modelView
	// forgiven: so many members were out at once that all copies may be lost.
	mayBeLost bool
}

// of reports whether a write is about a key.
func (wr *write) affects(key int) bool { return wr.key == key || wr.key == keys }

// data is what a node has of the shard.
type data struct {
	seen      uint64    // the writes that it knows of
	entries   [keys]int // the write that stands; -1: none
	watermark int       // the latest write that is forgotten
}

// apply takes a write. It returns false if it is at or below what was forgotten: it may have been
// replaced, and has to be made anew.
func (d *data) apply(w *world, number int) bool {
	wr := w.writes[number]
	if d.seen&(1<<number) != 0 {
		return true
	}
	for key := range keys {
		if !wr.affects(key) || d.entries[key] > number {
			continue
		}
		if d.entries[key] < 0 && number <= d.watermark && wr.key != keys {
			return false
		}
		if wr.delete {
			d.entries[key] = -1
		} else {
			d.entries[key] = number
		}
	}
	if wr.delete {
		d.watermark = max(d.watermark, number)
	}
	d.seen |= 1 << number
	return true
}

// merge takes over what another member has.
func (d *data) merge(o data) {
	for key := range keys {
		mine, theirs := d.entries[key], o.entries[key]
		switch {
		case theirs > mine && d.seen&(1<<theirs) == 0:
			// New here. Below the floor it may have been deleted by a write that the other
			// one never saw.
			if mine >= 0 || theirs > d.watermark || d.seen&^o.seen == 0 {
				d.entries[key] = theirs
			}
		case mine > theirs && o.seen&(1<<mine) != 0:
			d.entries[key] = theirs // the other one has seen it, and it is gone there
		case mine > theirs && mine <= o.watermark && o.seen&^d.seen != 0:
			d.entries[key] = -1 // it may have been deleted by a write that was not seen here
		}
	}
	d.seen |= o.seen
	d.watermark = max(d.watermark, o.watermark)
}

type node struct {
	w              *world
	id             uint64
	m              *Machine
	view           *modelView
	paused, dead   bool
	left           bool     // it ended in order
	rejoining      bool     // it came back, and has not heard all
	previousOwners []uint64 // holders by the views before, until all agree
	data
}

func (n *node) isRunning() bool { return !n.paused && !n.dead }

func (n *node) bit() uint64 { return 1 << n.id }

// learn takes what another member knows. A member that hears of its own death comes back. (In the product it keeps its term and
// hears only the holders, see [Machine.CalledDead]; docs/PROTOCOL.md says what that leaves to the next comparison.)
func (n *node) mergeView(o *modelView) {
	if n.view.includes(o) {
		return
	}
	states := n.view.states
	states.merge(&o.states)
	n.updateView(states)
}

func (n *node) updateView(states memberStates) {
	if me := states[n.id]; me.status == gone {
		n.w.logf("n%d hears that it is gone", n.id)
		n.rejoin(states)
		return
	}
	had := len(n.view.owners) > 0
	n.installView(states)
	if had && len(n.view.owners) == 0 {
		n.rejoin(states) // the others are gone, or on another side: what there is is with those that join
		return
	}
	n.w.logf("n%d sees owners %v and %v: phase %d", n.id, n.view.owners, n.view.target, n.m.Phase(0))
}

func (n *node) installView(states memberStates) {
	lasted := len(n.previousOwners) == 0
	if n.previousOwners = append(n.previousOwners, n.view.holders()...); n.w.noPreviousOwners {
		n.previousOwners = nil
	}
	n.view = n.w.newView(states)
	n.view.node, n.view.previousConverged = n, lasted
	n.m.ApplyView(n.view)
}

func (n *node) rejoin(states memberStates) {
	was := n.view.states[n.id].status
	if !n.w.noRejoins {
		n.rejoining = true
		n.m.Resumed()
	}
	states[n.id] = memberState{states[n.id].rejoins + 1, was}
	n.installView(states)
	n.w.logf("n%d sees owners %v and %v: phase %d", n.id, n.view.owners, n.view.target, n.m.Phase(0))
}

// set changes what all are to know of a member.
func (n *node) setStatus(id uint64, s status) {
	states := n.view.states
	states[id].status = s
	n.w.logf("n%d: n%d is %s", n.id, id, [...]string{"", "joining", "active", "leaving", "gone"}[s])
	n.updateView(states)
}

// reaches reports whether a question of one node comes to another, and the answer back.
func (n *node) reaches(o *node) bool {
	return o.isRunning() && n.w.cut&(1<<(n.id*8+o.id)|1<<(o.id*8+n.id)) == 0
}
