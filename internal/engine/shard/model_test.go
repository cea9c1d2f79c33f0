package shard

import "slices"

// The model runs the state machine on a small simulated cluster, one step at a
// time on a single goroutine. It has one shard with a few keys. Membership
// changes spread by gossip in any order. Nodes pause, die, join, leave, are
// falsely declared dead, and lose links in one direction. Keys are written,
// deleted, cleared and evicted, and tombstones are discarded immediately.
//
// The model checks that a synced node never serves a value older than an
// acknowledged write, and never lacks a write that a live member has. After the
// faults end, every replica must become synced.

const (
	keys     = 3
	maxNodes = 8
)

// A status is the membership status of a node.
type status uint8

const (
	unknown status = iota
	joining
	active
	leaving
	gone
)

// A memberState is the latest gossiped state of a member.
type memberState struct {
	rejoins uint64
	status  status
}

func (f memberState) isAlive() bool { return f.status != unknown && f.status != gone }

func (f memberState) before(o memberState) bool {
	return f.rejoins < o.rejoins || (f.rejoins == o.rejoins && f.status < o.status)
}

// memberStates is one node's knowledge of all members, indexed by ID.
type memberStates [maxNodes]memberState

// merge updates f with the newer states in o.
func (f *memberStates) merge(o *memberStates) {
	for id := range f {
		if f[id].before(o[id]) {
			f[id] = o[id]
		}
	}
}

// A modelView is one node's immutable view of the cluster. It implements View.
type modelView struct {
	w                 *world
	states            memberStates
	digest            uint64
	owners            []uint64 // current owners, which serve reads
	target            []uint64 // owners in the target routing table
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
	p.owners = w.pickOwners(current)
	p.target = w.pickOwners(target)
	return p
}

func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// pickOwners chooses up to replicationFactor owners from members by rendezvous
// hashing.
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
			isNew := f.status == joining && f.rejoins == 1
			members = append(members, Member{ID: uint64(id), Rejoins: f.rejoins, New: isNew})
		}
	}
	return members
}

// holders returns the current and pending owners.
func (p *modelView) holders() []uint64 {
	holders := slices.Clone(p.owners)
	for _, id := range p.target {
		if !slices.Contains(holders, id) {
			holders = append(holders, id)
		}
	}
	return holders
}

// IsWriteReplica implements View.
func (p *modelView) IsWriteReplica(id uint64, _ int) bool { return slices.Contains(p.holders(), id) }

// PreviousConverged implements View.
func (p *modelView) PreviousConverged() bool { return p.previousConverged }

// AppendPossibleReplicas implements View.
func (p *modelView) AppendPossibleReplicas(list []uint64, _ int) []uint64 {
	return slices.Concat(list, p.holders(), p.node.previousOwners)
}

// replicationTargets returns the other members to which n sends its writes.
func (n *node) replicationTargets() []uint64 {
	list := n.view.holders()
	for _, id := range n.previousOwners {
		if n.view.states[id].isAlive() && !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return slices.DeleteFunc(list, func(id uint64) bool { return id == n.id })
}

// includes reports whether p is at least as recent as o for every member.
func (p *modelView) includes(o *modelView) bool {
	for id, f := range o.states {
		if p.states[id].before(f) {
			return false
		}
	}
	return true
}

// A write is a Set, a Delete or a Clear. Its version is its index in
// world.writes, because the model has no clock skew.
type write struct {
	// key is the index of the key, or the constant keys for a Clear.
	key     int
	delete  bool
	primary *node
	ackedBy uint64 // bitmask of nodes that acknowledged the write
	seenBy  uint64 // bitmask of nodes that ever received the write
	ackView *modelView
	// mayBeLost is true if so many members were unavailable at once that all
	// copies of the write may have been lost.
	mayBeLost bool
}

// affects reports whether the write changes key.
func (wr *write) affects(key int) bool { return wr.key == key || wr.key == keys }

// data is a node's copy of the shard.
type data struct {
	seen      uint64    // bitmask of the writes that were applied
	entries   [keys]int // current write of each key, or -1
	watermark int       // newest deleted or evicted write
}

// apply applies a write. It returns false if the write is at or below the
// watermark, in which case it must be reissued with a new version.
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

// merge merges another member's copy of the shard into d.
func (d *data) merge(o data) {
	for key := range keys {
		mine := d.entries[key]
		theirs := o.entries[key]
		switch {
		case theirs > mine && d.seen&(1<<theirs) == 0:
			// The entry is new to this node. If it is at or below the
			// watermark, it may have been deleted by a write that the other
			// node never saw.
			if mine >= 0 || theirs > d.watermark || d.seen&^o.seen == 0 {
				d.entries[key] = theirs
			}
		case mine > theirs && o.seen&(1<<mine) != 0:
			// The other node saw this entry and has since removed it.
			d.entries[key] = theirs
		case mine > theirs && mine <= o.watermark && o.seen&^d.seen != 0:
			// The entry may have been deleted by a write that this node missed.
			d.entries[key] = -1
		}
	}
	d.seen |= o.seen
	d.watermark = max(d.watermark, o.watermark)
}

type node struct {
	w            *world
	id           uint64
	m            *Machine
	view         *modelView
	paused, dead bool
	left         bool // left the cluster gracefully
	rejoining    bool // resumed from a pause and not yet synced
	// previousOwners lists the replicas in earlier views. It is cleared when
	// the views converge.
	previousOwners []uint64
	data
}

func (n *node) isRunning() bool { return !n.paused && !n.dead }

func (n *node) bit() uint64 { return 1 << n.id }

// mergeView merges another member's view into n's view. A node that learns that
// it was declared dead rejoins as if it had been paused. The real
// implementation instead keeps its rejoin count and syncs only from the other
// replicas; see [Machine.DeclaredDead] and docs/design/repair.md.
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
		n.w.logf("n%d learns that it was declared dead", n.id)
		n.rejoin(states)
		return
	}
	had := len(n.view.owners) > 0
	n.installView(states)
	if had && len(n.view.owners) == 0 {
		// All owners are dead or partitioned away, so any remaining data is on
		// the joining nodes.
		n.rejoin(states)
		return
	}
	n.w.logf("n%d sees owners %v and %v: phase %d", n.id, n.view.owners, n.view.target, n.m.Phase(0))
}

func (n *node) installView(states memberStates) {
	lasted := len(n.previousOwners) == 0
	n.previousOwners = append(n.previousOwners, n.view.holders()...)
	if n.w.noPreviousOwners {
		n.previousOwners = nil
	}
	n.view = n.w.newView(states)
	n.view.node = n
	n.view.previousConverged = lasted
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

// setStatus changes a member's status in n's view, from where it spreads by
// gossip.
func (n *node) setStatus(id uint64, s status) {
	states := n.view.states
	states[id].status = s
	n.w.logf("n%d: n%d is %s", n.id, id, [...]string{"", "joining", "active", "leaving", "gone"}[s])
	n.updateView(states)
}

// reaches reports whether o is running and the links between n and o work in
// both directions.
func (n *node) reaches(o *node) bool {
	return o.isRunning() && n.w.cut&(1<<(n.id*8+o.id)|1<<(o.id*8+n.id)) == 0
}
