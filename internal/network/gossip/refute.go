package gossip

import (
	"encoding/binary"
	"hash/crc32"
	"sync"
	"time"
)

// doubt makes a suspicion of the message that a member is dead, if that cannot
// be so, and reports whether it did: memberlist does the same with what it
// reads in a full exchange. The two messages have the same fields.
//
// When a split ends, each side has the other's members as dead and may still be
// telling so. Memberlist takes the word of any member for that: all members
// would be lost to all others, until each has objected.
func (g *Gossip) downgradeToSuspect(m *message) bool {
	name := string(m.node)
	if !m.dead || name == g.cfg.Name {
		return false
	}
	// Before a member is called dead, it has not answered a probe, and was
	// suspected for some time.
	since := min(g.table.sinceLastSeen(name), g.cfg.SinceLastSeen(name)) - g.schedulerLag(g.timing.suspicion)
	if since >= g.timing.suspicion-g.timing.interval {
		return false
	}
	m.kind = kindSuspect
	m.raw[0] = kindSuspect
	return true
}

// A death is the last time that this member was called dead.
type deathRecord struct {
	mu          sync.Mutex // held while Config.CalledDead runs, so that no other goroutine lets memberlist object before
	incarnation uint64     // guarded by mu; memberlist's incarnation, which counts from 1
}

// learn takes note of a message that came, before memberlist gets it.
func (g *Gossip) observe(m message) {
	g.table.observe(m)
	if !m.dead || string(m.node) != g.cfg.Name || !g.callbacks.Enter() {
		return
	}
	defer g.callbacks.Leave()
	g.lastDeath.mu.Lock()
	defer g.lastDeath.mu.Unlock()
	if m.incarnation > g.lastDeath.incarnation {
		g.lastDeath.incarnation = m.incarnation
		g.cfg.OnDeclaredDead()
	}
}

// An objection is what memberlist has said to the latest accusation of this
// member: by gossip, which may lose it. Its queue takes two messages of the
// same length for one when they have the same number, and numbers begin anew
// whenever the queue is empty for a moment. A member that still accuses this
// one of the same must be told again.
type refutation struct {
	incarnation uint64    // that it was accused with
	at          time.Time // when it objected last; zero: never
}

// unheard notes a message about this member. It reports whether that is an
// accusation by a member that the objection should have reached by now.
func (o *refutation) needsResend(m message, now time.Time, p timing) bool {
	switch {
	case m.kind != kindSuspect && m.kind != kindDead || m.left:
		return false
	case o.at.IsZero() || m.incarnation > o.incarnation:
		o.incarnation, o.at = m.incarnation, now
		return false
	case now.Sub(o.at) < p.interval*3/4:
		return false
	}
	o.at = now
	return true
}

// seal makes the checksum of a packet right again.
func updateChecksum(packet []byte) {
	if packet[0] == kindCRC {
		binary.BigEndian.PutUint32(packet[1:], crc32.ChecksumIEEE(packet[5:]))
	}
}
