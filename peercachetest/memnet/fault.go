package memnet

import (
	"math/rand/v2"
	"slices"
	"syscall"
	"time"
)

// Cut cuts the link between two hosts in both directions, as if every packet
// were dropped. Connections stay open but make no progress, and dials hang.
// Data in flight stalls, writes succeed until the buffer is full, and a Close
// does not reach the peer. Data that has already arrived can still be read.
func (nw *Network) Cut(a, b string) {
	nw.checkHosts(a, b)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.setCutLocked(hostName(a), hostName(b), true)
	nw.setCutLocked(hostName(b), hostName(a), true)
}

// CutOneWay is like [Network.Cut], but drops only the traffic from the first
// host to the second. Dials hang in both directions, because a handshake needs
// a round trip.
func (nw *Network) CutOneWay(from, to string) {
	nw.checkHosts(from, to)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.setCutLocked(hostName(from), hostName(to), true)
}

// Heal restores the link between two hosts in both directions. Stalled data is
// delivered in order at the next TCP retransmission (see
// [Network.SetRetransmission]). Heal does not remove delays.
func (nw *Network) Heal(a, b string) {
	nw.checkHosts(a, b)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.setCutLocked(hostName(a), hostName(b), false)
	nw.setCutLocked(hostName(b), hostName(a), false)
}

// HealAll restores all cut links. It does not remove delays, and it does not
// affect hosts that are paused, down or refusing connections.
func (nw *Network) HealAll() {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	for key := range nw.links {
		nw.setCutLocked(key.from, key.to, false)
	}
}

// Partition cuts the links between hosts in different groups and heals the
// links within each group. Links to hosts that are not in any group are
// unchanged.
func (nw *Network) Partition(groups ...[]string) {
	nw.checkHosts(slices.Concat(groups...)...)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	for i, group := range groups {
		for j, other := range groups {
			for _, a := range group {
				for _, b := range other {
					nw.setCutLocked(hostName(a), hostName(b), i != j)
				}
			}
		}
	}
}

// Delay sets the one-way latency from the first host to the second to d. It
// applies to data sent after the call and never reorders data within a
// connection. A zero or negative d removes the delay.
func (nw *Network) Delay(from, to string, d time.Duration) {
	nw.checkHosts(from, to)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.linkLocked(hostName(from), hostName(to)).delay = max(d, 0)
	nw.changedLocked()
}

// DelayAll is like [Network.Delay], but applies to all links in both
// directions, including loopback links and links of hosts created later. It
// replaces all previous delays. Call Delay afterwards to override individual
// links.
func (nw *Network) DelayAll(d time.Duration) {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.delay = max(d, 0)
	for _, l := range nw.links {
		l.delay = nw.delay
	}
	nw.changedLocked()
}

// Jitter adds a random delay of up to d, on top of [Network.Delay], to each
// segment sent from the first host to the second. Data stays in order within a
// connection but may be reordered across connections. Jitter applies to data
// sent after the call and does not affect handshakes. A zero or negative d
// removes the jitter.
func (nw *Network) Jitter(from, to string, d time.Duration) {
	nw.checkHosts(from, to)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.linkLocked(hostName(from), hostName(to)).jitter = max(d, 0)
}

// JitterAll is like [Network.Jitter], but applies to all links in both
// directions, including loopback links and links of hosts created later. The
// random delays are generated from seed, so the same sequence of calls produces
// the same delays.
func (nw *Network) JitterAll(d time.Duration, seed uint64) {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.jitter = max(d, 0)
	nw.random = rand.New(rand.NewPCG(seed, 0))
	for _, l := range nw.links {
		l.jitter = nw.jitter
	}
}

// Reset immediately resets all connections between two hosts, regardless of
// other faults. Reads and writes at both ends fail with ECONNRESET, and unread
// data is lost. New connections are not affected.
func (nw *Network) Reset(a, b string) {
	nw.checkHosts(a, b)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	for _, key := range []linkKey{{hostName(a), hostName(b)}, {hostName(b), hostName(a)}} {
		if l := nw.links[key]; l != nil {
			for p := range l.pipes {
				p.failLocked(syscall.ECONNRESET)
			}
		}
	}
}

// Resets simulates a firewall that rejects traffic between two hosts. Passing
// true enables the firewall. Existing connections are then reset as by
// [Network.Reset], and dials in both directions fail with ECONNREFUSED even if
// the target is listening. Passing false allows dials again.
func (nw *Network) Resets(a, b string, resets bool) {
	if resets {
		nw.Reset(a, b)
	} else {
		nw.checkHosts(a, b)
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.linkLocked(hostName(a), hostName(b)).resets = resets
	nw.linkLocked(hostName(b), hostName(a)).resets = resets
	nw.changedLocked()
}

func (nw *Network) resetsLocked(from, to string) bool {
	l := nw.links[linkKey{from, to}]
	return l != nil && l.resets
}

// Refuse controls whether the host refuses new connections. While it does,
// dials to it fail with ECONNREFUSED even if it is listening. Existing
// connections are not affected.
func (nw *Network) Refuse(host string, refuse bool) {
	nw.checkHosts(host)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.hostLocked(hostName(host)).refuses = refuse
	nw.changedLocked()
}

func (nw *Network) linkLocked(from, to string) *link {
	key := linkKey{from, to}
	l := nw.links[key]
	if l == nil {
		l = &link{delay: nw.delay, jitter: nw.jitter, rate: nw.rate, pipes: make(map[*pipe]struct{})}
		nw.links[key] = l
	}
	return l
}

func (nw *Network) setCutLocked(from, to string, cut bool) {
	l := nw.links[linkKey{from, to}]
	if l == nil {
		if !cut {
			return
		}
		l = nw.linkLocked(from, to)
	}
	if l.cut == cut {
		return
	}
	now := nw.now()
	if cut {
		for p := range l.pipes {
			// Deliver segments that are due, even if their timer has not fired
			// yet.
			p.deliverDueLocked(now)
		}
	}
	l.cut = cut
	for p := range l.pipes {
		for _, dir := range []*pipe{p, p.dst.out} {
			if cut {
				dir.onCutLocked(now)
			} else {
				dir.onHealLocked(now)
			}
		}
	}
	nw.changedLocked()
}

func (nw *Network) cutLocked(from, to string) bool {
	l := nw.links[linkKey{from, to}]
	return l != nil && l.cut
}

func (nw *Network) delayLocked(from, to string) time.Duration {
	if l := nw.links[linkKey{from, to}]; l != nil {
		return l.delay
	}
	return nw.delay
}
