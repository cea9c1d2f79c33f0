package gossip

import (
	"log"
	"math"
	"time"

	"github.com/hashicorp/memberlist"
)

// Every member advertises this dummy address to memberlist. Sharing one address
// prevents address conflicts, and using a literal IP address and port prevents
// DNS lookups in memberlist's Join.
const (
	dummyHost = "127.0.0.1"
	dummyPort = 1
	dummyAddr = "127.0.0.1:1"
)

// timing holds the intervals and timeouts that are derived from Config.Interval
// and Config.Timeout.
//
// The time to remove an unresponsive member from all member lists is the sum
// of:
//
//  1. The wait for the first probe. On average the member is probed once per
//     Interval, so the wait exceeds t with probability exp(-t/Interval).
//  2. The probe, which takes one Interval, or two if the prober's Lifeguard
//     health score is degraded.
//  3. The suspicion timeout, which is Timeout minus three Intervals. The
//     suspicion spreads by gossip in the meantime. See suspicionMult.
//  4. A few gossip intervals to broadcast the death.
type timing struct {
	interval  time.Duration // time between probes
	ack       time.Duration // timeout for a direct or relayed ping
	gossip    time.Duration // time between gossip rounds
	suspicion time.Duration // time a suspect has to refute the suspicion
	pushPull  time.Duration // time between periodic push/pulls
	stream    time.Duration // timeout for dialing, reading or writing a stream
	dead      time.Duration // how long memberlist keeps a dead member
	retention time.Duration // how long dead members are kept for reconnects
	reconnect time.Duration // minimum time between periodic reconnects
}

// maxAwareness is memberlist's AwarenessMaxMultiplier. When a member's probes
// fail and the relays do not respond either, memberlist slows that member's
// probing down. Each probe then takes up to maxAwareness Intervals. A higher
// value would delay the detection of mass failures.
const maxAwareness = 2

func newTiming(interval, timeout time.Duration) timing {
	return timing{
		interval: interval,
		// A relay sends a nack after this timeout. The nack must arrive before
		// the probe interval ends, or the prober degrades its own health score.
		ack:       interval * 2 / 5,
		gossip:    interval / 4,
		suspicion: timeout - 3*interval,
		pushPull:  5 * timeout,
		stream:    timeout * 5 / 2,
		dead:      15 * timeout,
		retention: 300 * timeout,
		reconnect: timeout / 4,
	}
}

// suspicionMult returns the SuspicionMult that brings memberlist's suspicion
// timeout closest to p.suspicion in a cluster of n members. Memberlist computes
// the timeout as
//
//	SuspicionMult * max(1, log10(n)) * ProbeInterval
func (p timing) suspicionMult(n int) int {
	scale := math.Max(1, math.Log10(math.Max(1, float64(n))))
	return max(1, int(math.Round(float64(p.suspicion)/float64(p.interval)/scale)))
}

// memberlistConfig returns the configuration for memberlist. Each call returns
// a new value, because memberlist modifies its configuration.
func (p timing) memberlistConfig(name string, logger *log.Logger) *memberlist.Config {
	return &memberlist.Config{
		Name:          name,
		BindAddr:      dummyHost,
		BindPort:      dummyPort, // also memberlist's default for a missing port
		AdvertiseAddr: dummyHost,
		AdvertisePort: dummyPort,

		// These fields determine the wire format, which must not depend on the
		// release of memberlist that a build selects.
		ProtocolVersion:         5,
		EnableCompression:       false,
		Keyring:                 nil,
		Label:                   "",
		MsgpackUseNewTimeFormat: false,

		ProbeInterval:  p.interval,
		ProbeTimeout:   p.ack,
		IndirectChecks: 3,
		// Use a fixed suspicion timeout. Waiting longer for confirmations would
		// delay the removal of a partitioned member beyond Config.Timeout.
		SuspicionMult:           p.suspicionMult(1),
		SuspicionMaxTimeoutMult: 1,
		AwarenessMaxMultiplier:  maxAwareness,

		GossipInterval:      p.gossip,
		GossipNodes:         gossipNodes,
		RetransmitMult:      retransmitMult,
		GossipToTheDeadTime: p.dead,
		PushPullInterval:    p.pushPull,
		TCPTimeout:          p.stream,

		// Packets are sent over TCP, so they may exceed the Ethernet MTU.
		// However, memberlist stores the number of messages in a ping packet in
		// one byte, without checking for overflow. The smallest broadcast is
		// about 60 bytes, so 8 KiB keeps the count below 255.
		UDPBufferSize: 8 << 10,
		// Limit the queue between memberlist's two packet goroutines; excess
		// messages are dropped. Memberlist's only other buffer is the broadcast
		// queue, which holds one message per member.
		HandoffQueueDepth:  512,
		RequireNodeNames:   true,
		QueueCheckInterval: time.Minute, // zero would cause a busy loop
		DNSConfigPath:      "/dev/null", // unused, because there are no DNS lookups
		Logger:             logger,
	}
}

// retransmitMult determines how widely broadcasts spread. Each member forwards
// a new broadcast to k random members, where k is retransmitMult times the
// number of digits in the member count. A member misses the broadcast with a
// probability of about exp(-k). With memberlist's default of 4, one in four
// starts of a 30-member cluster left two members unaware of each other until
// the next push/pull.
const retransmitMult = 8

// gossipNodes is the number of members that receive a packet in a gossip round.
const gossipNodes = 3
