package gossip

import (
	"encoding/binary"
	"hash/crc32"
	"sync"
	"time"
)

// downgradeToSuspect rewrites a dead message as a suspect message if the member
// was seen too recently to be dead, and reports whether it did so. The two
// message types have the same fields. Memberlist applies the same downgrade to
// the states in a push/pull.
//
// When a network partition heals, each side may still be broadcasting that the
// members of the other side are dead. Memberlist accepts a dead message from
// any member, so without the downgrade every member would disappear from every
// list until it had refuted the message.
func (g *Gossip) downgradeToSuspect(m *message) bool {
	name := string(m.node)
	if !m.dead || name == g.cfg.Name {
		return false
	}
	// A member that is really dead has been silent for at least a failed probe
	// plus the suspicion timeout.
	since := min(g.table.sinceLastSeen(name), g.cfg.SinceLastSeen(name)) - g.schedulerLag(g.timing.suspicion)
	if since >= g.timing.suspicion-g.timing.interval {
		return false
	}
	m.kind = kindSuspect
	m.raw[0] = kindSuspect
	return true
}

// A deathRecord records the last time that this member was declared dead.
type deathRecord struct {
	// mu is held while Config.OnDeclaredDead runs, so that a concurrent message
	// cannot trigger memberlist's refutation before the callback returns.
	mu          sync.Mutex
	incarnation uint64 // guarded by mu; SWIM incarnation numbers start at 1
}

// observe records an incoming message before memberlist handles it, and calls
// Config.OnDeclaredDead if the message newly declares this member dead.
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

// A refutation tracks memberlist's response to the latest suspect or dead
// message about the local member, so that a lost response can be resent.
//
// Memberlist refutes only once, by broadcast, and its broadcast queue can drop
// that broadcast. The queue treats two messages with the same length and ID as
// duplicates, and IDs can repeat because they restart whenever the queue
// becomes empty.
type refutation struct {
	incarnation uint64    // incarnation number in the accusation
	at          time.Time // time of the last refutation, or zero if there was none
}

// needsResend records m, a message about the local member, and reports whether
// the refutation must be sent again. That is the case if m repeats a suspect or
// dead message that was refuted long enough ago for the refutation to have
// reached m's sender.
func (o *refutation) needsResend(m message, now time.Time, p timing) bool {
	switch {
	case (m.kind != kindSuspect && m.kind != kindDead) || m.left:
		return false
	case o.at.IsZero() || m.incarnation > o.incarnation:
		o.incarnation = m.incarnation
		o.at = now
		return false
	case now.Sub(o.at) < p.interval*3/4:
		return false
	}
	o.at = now
	return true
}

// updateChecksum recomputes the checksum of a modified packet, if the packet
// has a checksum.
func updateChecksum(packet []byte) {
	if packet[0] == kindCRC {
		binary.BigEndian.PutUint32(packet[1:], crc32.ChecksumIEEE(packet[5:]))
	}
}
