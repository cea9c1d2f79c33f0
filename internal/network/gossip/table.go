package gossip

import (
	"bytes"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

// Member is a live member.
type Member struct {
	// Name is its gossip name.
	Name string
	// Addr is its address, out of its metadata.
	Addr string
	// Meta is its metadata, a copy.
	Meta []byte
	// Suspect says that it did not answer some member lately and may soon be
	// dead. It is a hint: it comes a little late, and Config.Changed is not
	// called for it.
	Suspect bool
}

// table holds what is known of members: the live ones, as memberlist's
// callbacks tell, and those that are not, for some time: a packet may have to
// go to a dead one so that it can object, or to one that only asked something.
//
// Its lock is taken under memberlist's, and nothing is called under it.
type table struct {
	self         string
	timing       timing
	mu           sync.Mutex
	members      map[string]*entry // guarded by mu
	pendingAlive map[string]uint64 // guarded by mu; incarnations of those that were said to be alive before memberlist took them in
}

// entry is one member. It is live, or left on purpose, or otherwise lost: dead
// or never a member in our eyes.
type entry struct {
	addr    string
	meta    []byte
	live    bool
	left    bool
	inGrace bool      // live, though memberlist calls it dead
	since   time.Time // since when it is what it is

	lastSeen time.Time // when it last sent something
	pingedAt time.Time // when it was first sent a ping since; zero: it was not
	relayed  bool      // others were asked to ping it since

	// The last message that suspects it or calls it dead, and its incarnation
	// or that of a later message that says that it is alive.
	accusation       []byte
	incarnation      uint64
	accusedAt        time.Time
	localSuspicion   bool      // the accusation is a suspicion of ours
	accusationSentAt time.Time // when it was last sent the accusation
}

func newTable(self string, p timing) *table {
	return &table{self: self, timing: p, members: make(map[string]*entry), pendingAlive: make(map[string]uint64)}
}

// full reports whether a member of an unknown name has no place.
func (t *table) full(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.members[name] == nil && len(t.members) >= MaxMembers
}

// up notes that a member is live, or has new metadata.
func (t *table) markUp(name, addr string, meta []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := &entry{addr: addr, meta: bytes.Clone(meta), live: true, since: time.Now()}
	if old := t.members[name]; old != nil {
		e.incarnation, e.lastSeen, e.pingedAt, e.relayed = old.incarnation, old.lastSeen, old.pingedAt, old.relayed
	}
	e.incarnation = max(e.incarnation, t.pendingAlive[name])
	delete(t.pendingAlive, name)
	t.members[name] = e
}

// down notes that a member is dead or has left.
func (t *table) markDown(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil {
		e.live, e.meta, e.since = false, nil, time.Now()
	}
}

// learn notes what a message says that memberlist's callbacks will not tell.
// Memberlist, which gets or made it, decides whether it is so.
func (t *table) observe(m message) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[string(m.node)]
	switch {
	case string(m.node) == t.self: // memberlist objects for us
	case e == nil:
		if m.alive && len(t.pendingAlive) < MaxMembers {
			t.pendingAlive[string(m.node)] = max(t.pendingAlive[string(m.node)], m.incarnation)
		}
	case m.left:
		e.left = true
	case m.alive && m.incarnation > e.incarnation:
		e.incarnation, e.accusation = m.incarnation, nil
	case (m.kind == kindSuspect || m.kind == kindDead) && m.incarnation >= e.incarnation:
		ours := m.kind == kindSuspect && string(m.from) == t.self
		if e.accusation != nil && e.localSuspicion && !ours && m.kind == kindSuspect && m.incarnation == e.incarnation {
			return // another member confirms it
		}
		e.incarnation, e.accusation, e.accusedAt, e.localSuspicion = m.incarnation, bytes.Clone(m.raw), time.Now(), ours
	}
}

// heard notes that a member sent something from addr. It reports whether the
// member is lost: it is there, yet not in our list; and returns what it is
// accused of, for it to object to, though not more often than each pause. A
// live member's accusation is void after some time: it was overtaken by an
// objection that we took no note of.
func (t *table) recordPacket(name, addr string) (lost bool, accusation []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	e := t.members[name]
	if e == nil {
		if len(t.members) >= MaxMembers {
			return false, nil
		}
		t.members[name] = &entry{addr: addr, since: now, lastSeen: now}
		return true, nil
	}
	e.lastSeen, e.pingedAt = now, time.Time{}
	if !e.live && addr != "" {
		e.addr = addr
	}
	if e.left {
		return false, nil
	}
	if e.live && !e.isSuspect(now, t.timing) {
		e.accusation = nil
	}
	if e.accusation != nil && now.Sub(e.accusationSentAt) >= t.timing.gossip {
		e.accusationSentAt = now
		accusation = e.accusation
	}
	return !e.live || e.inGrace, accusation
}

// sinceHeard returns how long ago a member last sent something.
func (t *table) sinceLastSeen(name string) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil && !e.lastSeen.IsZero() {
		return time.Since(e.lastSeen)
	}
	return math.MaxInt64
}

// suspects returns the live members that we suspect ourselves, and the message
// that says so.
func (t *table) suspects() map[string][]byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	var found map[string][]byte
	now := time.Now()
	for name, e := range t.members {
		if e.live && e.localSuspicion && e.isSuspect(now, t.timing) {
			if found == nil {
				found = make(map[string][]byte)
			}
			found[name] = e.accusation
		}
	}
	return found
}

// suspect reports whether a live member is under suspicion.
func (e *entry) isSuspect(now time.Time, p timing) bool {
	return e.accusation != nil && now.Sub(e.accusedAt) <= 2*p.suspicion
}

// addr returns a member's address, "" when unknown.
func (t *table) addr(name string) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil {
		return e.addr
	}
	return ""
}

// announces reports whether a member is live with that metadata.
func (t *table) hasMeta(name string, meta []byte) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[name]
	return e != nil && e.live && bytes.Equal(e.meta, meta)
}

// lost reports whether a known member is neither live nor left.
func (t *table) isLost(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[name]
	return e != nil && (!e.live || e.inGrace) && !e.left
}

// replaced notes that a lost member is gone for good.
func (t *table) markReplaced(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil && !e.live {
		e.left = true
	}
}

// someLost returns a lost member that has an address, at random, or "".
func (t *table) randomLost() (name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	seen := 0
	for n, e := range t.members {
		if (!e.live || e.inGrace) && !e.left && e.addr != "" {
			if seen++; rand.IntN(seen) == 0 {
				name = n
			}
		}
	}
	return name
}

// known returns how many members are live or became something else at most
// ago ago: how many memberlist counts, but for its laziness in forgetting.
func (t *table) countRecent(maxAge time.Duration) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := 0
	for _, e := range t.members {
		if e.live || time.Since(e.since) <= maxAge {
			n++
		}
	}
	return n
}

// forget drops those that have not been live for longer than ago.
func (t *table) prune(maxAge time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.pendingAlive) // memberlist did not take these in
	for name, e := range t.members {
		if !e.live && time.Since(e.since) > maxAge {
			delete(t.members, name)
		}
	}
}

// live returns the live members, by name.
func (t *table) live() []Member {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	list := make([]Member, 0, len(t.members))
	for name, e := range t.members {
		if e.live {
			list = append(list, Member{
				Name: name, Addr: e.addr, Meta: bytes.Clone(e.meta), Suspect: e.isSuspect(now, t.timing),
			})
		}
	}
	slices.SortFunc(list, func(a, b Member) int { return strings.Compare(a.Name, b.Name) })
	return list
}
