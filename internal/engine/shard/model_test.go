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
	keys      = 3
	mostNodes = 8
)

// A standing is what members say of one.
type standing uint8

const (
	unknown standing = iota
	joining
	active
	leaving
	gone
)

// A fact is the latest that is known of a member.
type fact struct {
	term     uint64
	standing standing
}

func (f fact) lives() bool { return f.standing != unknown && f.standing != gone }

func (f fact) before(o fact) bool {
	return f.term < o.term || f.term == o.term && f.standing < o.standing
}

// facts are what one member knows of all, by their numbers.
type facts [mostNodes]fact

// merge takes what another member knows.
func (f *facts) merge(o *facts) {
	for id := range f {
		if f[id].before(o[id]) {
			f[id] = o[id]
		}
	}
}

// A picture is the cluster as one node sees it. It does not change.
type picture struct {
	w      *world
	facts  facts
	digest uint64
	owners []uint64 // that are read from
	target []uint64 // that will be
	of     *node
	lasted bool
}

func (w *world) picture(facts facts) *picture {
	p := &picture{w: w, facts: facts}
	var current, target []uint64
	for i, f := range facts {
		id := uint64(i)
		p.digest += mix(id<<40 | uint64(f.term)<<8 | uint64(f.standing))
		if f.standing == active || f.standing == leaving {
			current = append(current, id)
		}
		if f.standing == joining || f.standing == active {
			target = append(target, id)
		}
	}
	p.owners, p.target = w.best(current), w.best(target)
	return p
}

func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// best returns the members that like the shard best, as many as there are copies.
func (w *world) best(members []uint64) []uint64 {
	slices.SortFunc(members, func(a, b uint64) int {
		if mix(a+w.seed) < mix(b+w.seed) {
			return -1
		}
		return 1
	})
	return members[:min(w.copies, len(members))]
}

// Members implements View.
func (p *picture) Members() (members []Member) {
	for id, f := range p.facts {
		if f.lives() {
			if p.w.noTerms {
				f.term = 1
			}
			members = append(members, Member{uint64(id), f.term, f.standing == joining && f.term == 1})
		}
	}
	return members
}

// holders are the owners, now and then.
func (p *picture) holders() []uint64 {
	holders := slices.Clone(p.owners)
	for _, id := range p.target {
		if !slices.Contains(holders, id) {
			holders = append(holders, id)
		}
	}
	return holders
}

// Holds implements View.
func (p *picture) Holds(id uint64, _ int) bool { return slices.Contains(p.holders(), id) }

// Lasted implements View.
func (p *picture) Lasted() bool { return p.lasted }

// AppendHolders implements View.
func (p *picture) AppendHolders(list []uint64, _ int) []uint64 {
	return slices.Concat(list, p.holders(), p.of.former)
}

// takers lists the members that get the writes of a node.
func (n *node) takers() []uint64 {
	list := n.view.holders()
	for _, id := range n.former {
		if n.view.facts[id].lives() && !slices.Contains(list, id) {
			list = append(list, id)
		}
	}
	return slices.DeleteFunc(list, func(id uint64) bool { return id == n.id })
}

// knows reports whether this picture has all that another one has.
func (p *picture) knows(o *picture) bool {
	for id, f := range o.facts {
		if p.facts[id].before(f) {
			return false
		}
	}
	return true
}

// A write is one of a key, or a Clear. Its version is its place in world.writes: all clocks are
// right.
type write struct {
	key    int // keys: a Clear
	delete bool
	by     *node
	has    uint64 // the nodes that have confirmed it
	had    uint64 // those that knew of it at some time
	end    *picture
	// forgiven: so many members were out at once that all copies may be lost.
	forgiven bool
}

// of reports whether a write is about a key.
func (wr *write) of(key int) bool { return wr.key == key || wr.key == keys }

// data is what a node has of the shard.
type data struct {
	seen    uint64    // the writes that it knows of
	entries [keys]int // the write that stands; -1: none
	floor   int       // the latest write that is forgotten
}

// apply takes a write. It returns false if it is at or below what was forgotten: it may have been
// replaced, and has to be made anew.
func (d *data) apply(w *world, number int) bool {
	wr := w.writes[number]
	if d.seen&(1<<number) != 0 {
		return true
	}
	for key := range keys {
		if !wr.of(key) || d.entries[key] > number {
			continue
		}
		if d.entries[key] < 0 && number <= d.floor && wr.key != keys {
			return false
		}
		if wr.delete {
			d.entries[key] = -1
		} else {
			d.entries[key] = number
		}
	}
	if wr.delete {
		d.floor = max(d.floor, number)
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
			if mine >= 0 || theirs > d.floor || d.seen&^o.seen == 0 {
				d.entries[key] = theirs
			}
		case mine > theirs && o.seen&(1<<mine) != 0:
			d.entries[key] = theirs // the other one has seen it, and it is gone there
		case mine > theirs && mine <= o.floor && o.seen&^d.seen != 0:
			d.entries[key] = -1 // it may have been deleted by a write that was not seen here
		}
	}
	d.seen |= o.seen
	d.floor = max(d.floor, o.floor)
}

type node struct {
	w             *world
	id            uint64
	m             *Machine
	view          *picture
	stopped, dead bool
	left          bool     // it ended in order
	away          bool     // it came back, and has not heard all
	former        []uint64 // holders by the views before, until all agree
	data
}

func (n *node) runs() bool { return !n.stopped && !n.dead }

func (n *node) bit() uint64 { return 1 << n.id }

// learn takes what another member knows. A member that hears of its own death comes back. (In the product it keeps its term and
// hears only the holders, see [Machine.CalledDead]; docs/PROTOCOL.md says what that leaves to the next comparison.)
func (n *node) learn(o *picture) {
	if n.view.knows(o) {
		return
	}
	facts := n.view.facts
	facts.merge(&o.facts)
	n.see(facts)
}

func (n *node) see(facts facts) {
	if me := facts[n.id]; me.standing == gone {
		n.w.say("n%d hears that it is gone", n.id)
		n.comeBack(facts)
		return
	}
	had := len(n.view.owners) > 0
	n.follow(facts)
	if had && len(n.view.owners) == 0 {
		n.comeBack(facts) // the others are gone, or on another side: what there is is with those that join
		return
	}
	n.w.say("n%d sees owners %v and %v: phase %d", n.id, n.view.owners, n.view.target, n.m.Phase(0))
}

func (n *node) follow(facts facts) {
	lasted := len(n.former) == 0
	if n.former = append(n.former, n.view.holders()...); n.w.noEarlier {
		n.former = nil
	}
	n.view = n.w.picture(facts)
	n.view.of, n.view.lasted = n, lasted
	n.m.Follow(n.view)
}

func (n *node) comeBack(facts facts) {
	was := n.view.facts[n.id].standing
	if !n.w.noTerms {
		n.away = true
		n.m.CameBack()
	}
	facts[n.id] = fact{facts[n.id].term + 1, was}
	n.follow(facts)
	n.w.say("n%d sees owners %v and %v: phase %d", n.id, n.view.owners, n.view.target, n.m.Phase(0))
}

// set changes what all are to know of a member.
func (n *node) set(id uint64, s standing) {
	facts := n.view.facts
	facts[id].standing = s
	n.w.say("n%d: n%d is %s", n.id, id, [...]string{"", "joining", "active", "leaving", "gone"}[s])
	n.see(facts)
}

// reaches reports whether a question of one node comes to another, and the answer back.
func (n *node) reaches(o *node) bool {
	return o.runs() && n.w.cut&(1<<(n.id*8+o.id)|1<<(o.id*8+n.id)) == 0
}
