package gossip

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// When the members of a large cluster are short of CPU time, gossip can prolong
// the overload. Acks arrive late, and every failed probe causes indirect
// probes, a new connection for a fallback ping, a suspicion and a refutation,
// which all members have to process. This file makes an overloaded member do
// less instead. Memberlist's intervals and timeouts cannot be changed while it
// runs, so the transport applies the changes to the packets that memberlist
// sends.

// A packetKind says why memberlist sends a packet. Every kind of packet may also
// carry broadcasts.
type packetKind int

const (
	broadcastPacket packetKind = iota // part of a gossip round
	probePacket                       // ping, or request for an indirect ping
	responsePacket                    // ack or nack
)

func classifyPacket(b []byte) (kind packetKind) {
	_ = validatePacket(b, func(m message) {
		switch m.kind {
		case kindPing, kindIndirectPing:
			kind = probePacket
		case kindAck, kindNack:
			kind = responsePacket
		}
	})
	return kind
}

// These errors make memberlist end a probe without suspecting the member.
var (
	errProbeSkipped = errors.New("peercache: gossip: probe skipped to limit new connections")
	errOverloaded   = errors.New("peercache: gossip: process is overloaded; extending the probe timeout")
)

// chooseRecipient returns the member to which a packet is sent. That is the
// member that memberlist has chosen, unless Config.MayContact returns false for
// it. A probe is then skipped, and ok is false. A gossip round may use any
// random member, so its packet goes to a member that may be contacted, if there
// is one. A response is always sent.
func (t *transport) chooseRecipient(kind packetKind, name string) (to string, ok bool) {
	if kind == responsePacket || !t.g.callbacks.Enter() {
		return name, true
	}
	defer t.g.callbacks.Leave()
	if t.g.cfg.MayContact(name) {
		return name, true
	}
	if kind == probePacket {
		return "", false
	}
	for _, other := range t.g.table.shuffledPeers() {
		if t.g.cfg.MayContact(other) {
			return other, true
		}
	}
	return name, true
}

// maxGossipSlowdown limits the factor by which overload stretches gossip rounds.
const maxGossipSlowdown = 8

// throttle is called after a packet has been sent, and returns the error to
// report to memberlist. It does nothing unless this process is overloaded.
//
// For a probe, it returns an error so that memberlist does not wait for the ack.
// The sweep waits for the ack instead, with a longer timeout. For a packet of a
// gossip round, it delays memberlist's gossip goroutine, which holds no lock. The
// same broadcasts are then sent in fewer and larger packets.
func (t *transport) throttle(kind packetKind) error {
	switch slowdown := t.g.slowdown(); {
	case slowdown == 1:
	case kind == probePacket:
		return errOverloaded
	case kind == broadcastPacket:
		round := time.Duration(min(slowdown, maxGossipSlowdown)) * t.g.timing.gossip
		task.Sleep(t.g.lifecycle.ctx, round/gossipNodes)
	}
	return nil
}
