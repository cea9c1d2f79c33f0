package gossip

import (
	"encoding/binary"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// Memberlist probes one member at a time. That is enough while few die: the
// others have noticed before it is this one's turn. But a member that is one of
// few left of many, or the only one, would have to wait for each of the dead in
// turn. So when one member owes the answer to a ping for an Interval, all that
// were not heard just now are pinged at once, those that do not answer are
// asked for through others, and those that do not answer then either are
// suspected, as if memberlist had probed them.

// A sweeper is what is known of the pings that are not memberlist's own.
type sweeper struct {
	mu    sync.Mutex
	seq   uint32            // guarded by mu; the last one's number
	pings map[uint32]string // guarded by mu; by number: the member that others were asked to ping
}

// firstSweep marks the numbers of such pings. Memberlist counts from 1, a few
// in a second.
const sweepSeqBit = 1 << 31

// relays is how many members are asked to ping one that does not answer.
const indirectProbes = 3

// sweep looks for members that do not answer until Close.
func (g *Gossip) sweepLoop() {
	every := g.timing.interval / 2
	tick := time.NewTicker(every)
	defer tick.Stop()
	for last := time.Now(); ; last = time.Now() {
		select {
		case <-g.lifecycle.ctx.Done():
			return
		case <-tick.C:
		}
		if g.waitIfPaused() || time.Since(last) > 3*every {
			g.table.resetPings() // this process did not run: the silence was its own
		} else if len(g.inbox) == 0 { // else some may have been heard
			g.sweepOnce()
		}
	}
}

func (g *Gossip) sweepOnce() {
	now := time.Now()
	plan := g.table.planSweep(now)
	for _, name := range plan.ping {
		g.send(name, pingPacket(g.sweeper.nextSeq(""), name, g.cfg.Name))
	}
	for _, name := range plan.pingIndirect {
		for i, relay := range plan.relays {
			if i == indirectProbes {
				break
			}
			g.send(relay, indirectPingPacket(g.sweeper.nextSeq(name), name, g.cfg.Name))
		}
	}
	for name, inc := range plan.suspect {
		if g.cfg.SinceLastSeen(name) < 2*g.timing.interval {
			g.table.recordAck(name)
			continue
		}
		g.suspect(name, inc)
	}
}

// suspect lets memberlist suspect a member.
func (g *Gossip) suspect(name string, inc uint32) {
	b := suspectPacket(inc, name, g.cfg.Name)
	_ = validatePacket(b, g.table.observe)
	select {
	case <-g.lifecycle.ctx.Done():
	case g.transport.packets <- &memberlist.Packet{Buf: b, From: logAddr("self"), Timestamp: time.Now()}:
	}
}

// next returns the number of another ping, which a relay is asked for unless
// name is empty.
func (s *sweeper) nextSeq(name string) uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seq = sweepSeqBit | (s.seq + 1)
	if name != "" {
		if s.pings == nil || len(s.pings) >= maxPings {
			s.pings = make(map[uint32]string)
		}
		s.pings[s.seq] = name
	}
	return s.seq
}

// relayed takes note of an ack, which a relay may have sent.
func (g *Gossip) observeRelayedAck(m message) {
	if m.kind != kindAck || m.seq < sweepSeqBit {
		return
	}
	s := &g.sweeper
	s.mu.Lock()
	name := s.pings[uint32(m.seq)]
	delete(s.pings, uint32(m.seq))
	s.mu.Unlock()
	if name != "" {
		g.table.recordAck(name)
	}
}

// silence is what is to be done about members that do not answer.
type sweepPlan struct {
	ping    []string          // they were not heard of lately
	pingIndirect     []string          // they owe an answer
	suspect map[string]uint32 // others did not get one either; with their incarnations
	relays   []string          // they were heard of lately, in random order
}

// silent returns what is to be done, and takes it for done.
func (t *table) planSweep(now time.Time) (s sweepPlan) {
	t.mu.Lock()
	defer t.mu.Unlock()
	interval := t.timing.interval
	anyOverdue := false
	for _, e := range t.members {
		anyOverdue = anyOverdue || e.live && !e.pingedAt.IsZero() && now.Sub(e.pingedAt) >= interval
	}
	if !anyOverdue {
		return s
	}
	for name, e := range t.members {
		switch {
		case !e.live || name == t.self:
		case e.pingedAt.IsZero() && now.Sub(e.lastSeen) < interval:
			s.relays = append(s.relays, name)
		case e.pingedAt.IsZero():
			e.pingedAt, e.relayed = now, false
			s.ping = append(s.ping, name)
		case now.Sub(e.pingedAt) < interval:
		case !e.relayed:
			e.relayed = true
			s.pingIndirect = append(s.pingIndirect, name)
		case now.Sub(e.pingedAt) >= 2*interval && !e.isSuspect(now, t.timing):
			if s.suspect == nil {
				s.suspect = make(map[string]uint32)
			}
			s.suspect[name] = uint32(e.incarnation)
		}
	}
	rand.Shuffle(len(s.relays), func(i, j int) { s.relays[i], s.relays[j] = s.relays[j], s.relays[i] })
	return s
}

// asked notes that a member was sent a ping.
func (t *table) recordPing(name string, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil && e.pingedAt.IsZero() {
		e.pingedAt, e.relayed = now, false
	}
}

// answered notes that a member gave a sign of life.
func (t *table) recordAck(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.members[name]; e != nil {
		e.pingedAt = time.Time{}
	}
}

// unask forgets which members owe an answer.
func (t *table) resetPings() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.members {
		e.pingedAt = time.Time{}
	}
}

// The following make messages as memberlist decodes them.

func pingPacket(seq uint32, node, source string) []byte {
	b := appendUintField([]byte{kindPing, 0x83}, "SeqNo", seq)
	b = appendStringField(b, "Node", node)
	return appendStringField(b, "SourceNode", source)
}

func indirectPingPacket(seq uint32, node, source string) []byte {
	b := appendUintField([]byte{kindIndirectPing, 0x85}, "SeqNo", seq)
	b = appendStringField(b, "Target", string(dummyIP))
	b = appendUintField(b, "Port", dummyPort)
	b = appendStringField(b, "Node", node)
	return appendStringField(b, "SourceNode", source)
}

func suspectPacket(inc uint32, node, from string) []byte {
	b := appendUintField([]byte{kindSuspect, 0x83}, "Incarnation", inc)
	b = appendStringField(b, "Node", node)
	return appendStringField(b, "From", from)
}

func appendUintField(b []byte, key string, n uint32) []byte {
	return binary.BigEndian.AppendUint32(append(appendString(b, key), 0xce), n)
}

func appendStringField(b []byte, key, text string) []byte { return appendString(appendString(b, key), text) }

// appendString appends a string of less than 32 bytes.
func appendString(b []byte, s string) []byte { return append(append(b, 0xa0|byte(len(s))), s...) }
