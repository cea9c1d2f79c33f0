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

// A Member describes a live member of the cluster.
type Member struct {
	// Name is the member's gossip name.
	Name string
	// Addr is the address parsed from the member's metadata.
	Addr string
	// Meta is a copy of the member's metadata.
	Meta []byte
	// Suspect reports whether the member recently failed a probe and may soon
	// be declared dead. It is only a hint: it may lag, and changes to it do not
	// trigger Config.OnChange.
	Suspect bool
}

// A table tracks the live members that memberlist's callbacks report. It also
// keeps dead members and unknown senders for a while, because their addresses
// are needed to send them accusations and replies.
//
// mu may be acquired while memberlist's lock is held. No callback is invoked
// while mu is held.
type table struct {
	self    string
	timing  timing
	mu      sync.Mutex
	members map[string]*entry // guarded by mu
	numLive int               // number of live members; guarded by mu
	// pendingAlive holds the incarnation numbers from alive messages about
	// members that memberlist has not added yet. It is guarded by mu.
	pendingAlive map[string]uint64
}

// An entry is the state of one member. A member is called "lost" if it is not
// live but did not leave gracefully, which means that it was either declared
// dead or never added to the member list.
type entry struct {
	addr    string
	meta    []byte
	live    bool
	left    bool
	inGrace bool      // still listed although memberlist declared it dead
	since   time.Time // time of the last state change

	lastSeen time.Time // time of the last packet from the member
	pingedAt time.Time // time of the oldest unanswered ping, or zero
	relayed  bool      // whether an indirect ping was sent after pingedAt

	// accusation is the latest suspect or dead message about the member.
	// incarnation is the incarnation number of that message or of a newer alive
	// message.
	accusation       []byte
	incarnation      uint64
	accusedAt        time.Time
	localSuspicion   bool      // whether this member raised the suspicion
	declaredByPeer   bool      // whether another member has declared the member dead
	accusationSentAt time.Time // time the accusation was last resent
}

func newTable(self string, p timing) *table {
	return &table{self: self, timing: p, members: make(map[string]*entry), pendingAlive: make(map[string]uint64)}
}

// full reports whether name is unknown and the table has no room for another
// member.
func (t *table) full(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.members[name] == nil && len(t.members) >= MaxMembers
}

// markUp records that a member is live, and stores its address and metadata.
func (t *table) markUp(name, addr string, meta []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := &entry{addr: addr, meta: bytes.Clone(meta), live: true, since: time.Now()}
	old := t.members[name]
	if old == nil || !old.live {
		t.numLive++
	}
	if old != nil {
		e.incarnation = old.incarnation
		e.lastSeen = old.lastSeen
		e.pingedAt = old.pingedAt
		e.relayed = old.relayed
	}
	e.incarnation = max(e.incarnation, t.pendingAlive[name])
	delete(t.pendingAlive, name)
	t.members[name] = e
}

// markDown records that a member has died or left.
func (t *table) markDown(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil {
		if e.live {
			t.numLive--
		}
		e.live = false
		e.meta = nil
		e.since = time.Now()
	}
}

// observe updates the table from an incoming or outgoing message. It records
// the details that memberlist's callbacks do not expose: incarnation numbers,
// suspect and dead messages, and graceful leaves. Memberlist alone decides
// whether a member's state changes.
func (t *table) observe(m message) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[string(m.node)]
	switch {
	case string(m.node) == t.self:
		// Memberlist refutes accusations against the local member.
	case e == nil:
		if m.alive && len(t.pendingAlive) < MaxMembers {
			t.pendingAlive[string(m.node)] = max(t.pendingAlive[string(m.node)], m.incarnation)
		}
	case m.left:
		e.left = true
	case m.alive && m.incarnation > e.incarnation:
		e.incarnation = m.incarnation
		e.accusation = nil
		e.declaredByPeer = false
	case (m.kind == kindSuspect || m.kind == kindDead) && m.incarnation >= e.incarnation:
		e.declaredByPeer = e.declaredByPeer || (m.dead && string(m.from) != t.self)
		isLocal := m.kind == kindSuspect && string(m.from) == t.self
		confirmation := !isLocal && m.kind == kindSuspect && m.incarnation == e.incarnation
		if e.accusation != nil && e.localSuspicion && confirmation {
			return // Keep the local suspicion when another member confirms it.
		}
		e.incarnation = m.incarnation
		e.accusation = bytes.Clone(m.raw)
		e.accusedAt = time.Now()
		e.localSuspicion = isLocal
	}
}

// recordPacket records that a packet arrived from the named member at addr.
//
// The result lost is true if memberlist does not consider the member live, so
// that a reconnect is needed. The result accusation, if not nil, is a suspect
// or dead message that the caller should send to the member for it to refute.
// It is returned at most once per gossip interval.
//
// If a member stays live long after an accusation, it must have sent a
// refutation that the table missed, so the accusation is discarded.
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
	e.lastSeen = now
	e.pingedAt = time.Time{}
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

// sinceLastSeen returns the time since the last packet from a member, or the
// maximum duration if no packet has arrived.
func (t *table) sinceLastSeen(name string) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil && !e.lastSeen.IsZero() {
		return time.Since(e.lastSeen)
	}
	return math.MaxInt64
}

// suspects returns the suspect messages that this member has raised against
// live members, keyed by the suspect's name.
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

// isSuspect reports whether there is an unexpired suspect or dead message about
// the member.
func (e *entry) isSuspect(now time.Time, p timing) bool {
	return e.accusation != nil && now.Sub(e.accusedAt) <= 2*p.suspicion
}

// addr returns a member's address, or "" if it is unknown.
func (t *table) addr(name string) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil {
		return e.addr
	}
	return ""
}

// hasAddr reports whether a live member has the given address.
func (t *table) hasAddr(addr string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.members {
		if e.live && e.addr == addr {
			return true
		}
	}
	return false
}

// hasMeta reports whether the named member is live and its metadata equals
// meta.
func (t *table) hasMeta(name string, meta []byte) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[name]
	return e != nil && e.live && bytes.Equal(e.meta, meta)
}

// isLost reports whether the named member is in the table, is not live
// according to memberlist, and did not leave gracefully.
func (t *table) isLost(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.members[name]
	return e != nil && (!e.live || e.inGrace) && !e.left
}

// markReplaced stops the attempts to reconnect to a member. It is called when
// another process has taken over the member's address.
func (t *table) markReplaced(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil && !e.live {
		e.left = true
	}
}

// randomLost returns the name of a random member that has a known address and
// is not live, but did not leave gracefully. It returns "" if there is none.
func (t *table) randomLost() (name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	seen := 0
	for n, e := range t.members {
		if (!e.live || e.inGrace) && !e.left && e.addr != "" {
			seen++
			if rand.IntN(seen) == 0 {
				name = n
			}
		}
	}
	return name
}

// shuffledPeers returns the names of the other live members in random order.
func (t *table) shuffledPeers() (names []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name, e := range t.members {
		if e.live && name != t.self {
			names = append(names, name)
		}
	}
	rand.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	return names
}

// liveCount returns the number of live members.
func (t *table) liveCount() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.numLive
}

// countRecent returns the number of members that are live or changed state
// within maxAge. This approximates memberlist's node count, which includes
// recently dead members.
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

// prune removes the members that have not been live for longer than maxAge.
func (t *table) prune(maxAge time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.pendingAlive) // Memberlist never added these members.
	for name, e := range t.members {
		if !e.live && time.Since(e.since) > maxAge {
			delete(t.members, name)
		}
	}
}

// live returns the live members, sorted by name.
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
