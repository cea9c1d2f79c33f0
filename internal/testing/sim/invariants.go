package sim

import (
	"slices"
	"time"

	"github.com/peercache/peercache"
)

// checkMemberRemoval is called when m removes a peer from its view. It records
// a violation if both members and the link between them have been free of
// faults for faultWindow.
func (w *World) checkMemberRemoval(m *member, gone peercache.Member) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(m.sees, gone.Incarnation)
	for _, other := range w.members {
		if other.node == nil || other.node.Self().Incarnation != gone.Incarnation {
			continue
		}
		if w.isStableLocked(m) && w.isStableLocked(other) && w.isLinkStableLocked(m, other) {
			w.violateLocked("false failure detection", "n%d declared healthy member n%d dead at %v",
				m.number, other.number, time.Since(w.startTime))
		}
	}
}

// faultWindow returns how long after a node or link fault a member may still be
// declared dead because of that fault.
func (w *World) faultWindow() time.Duration { return 5 * w.script.timeout() }

// isStableLocked reports whether m has been running without faults for longer
// than faultWindow.
func (w *World) isStableLocked(m *member) bool {
	return m.running && !m.paused && !m.leaving &&
		time.Since(w.startTime)-m.lastDisturbed > w.faultWindow()
}

// isLinkStableLocked reports whether the link between a and b has been healthy
// for longer than faultWindow. A cut link also counts as stable if relays keep
// the cluster connected.
func (w *World) isLinkStableLocked(a, b *member) bool {
	if w.dropsGossip() || len(w.links.slowUntil) > 0 || (w.sidesLocked() == nil && !w.connectedLocked()) {
		return false
	}
	if w.isCutLocked(a, b) {
		return w.connectedLocked()
	}
	changed, ok := w.links.changedAt[[2]int{min(a.number, b.number), max(a.number, b.number)}]
	return !ok || time.Since(w.startTime)-changed > w.faultWindow()
}

// dropsGossip reports whether any step of the script drops gossip packets.
func (w *World) dropsGossip() bool {
	return slices.ContainsFunc(w.script.Steps, func(s Step) bool { return s.Action == DropGossip && s.Count > 0 })
}

// halfOpenSlack is how long beyond the heartbeat timeout a connection may keep
// waiting for a TCP retransmission after its link has healed.
const halfOpenSlack = 3 * time.Second

// checkHalfOpenConns checks that members promptly close connections that are
// still stalled after their link has healed.
func (w *World) checkHalfOpenConns() {
	w.mu.Lock()
	defer w.mu.Unlock()
	limit := w.script.timeout() + halfOpenSlack
	for link, at := range w.links.changedAt {
		a := w.members[link[0]]
		b := w.members[link[1]]
		if w.isCutLocked(a, b) || time.Since(w.startTime)-at < limit ||
			!w.isStableLocked(a) || !w.isStableLocked(b) {
			continue
		}
		if n := w.net.Waiting(a.host.Name(), b.host.Name()); n > 0 {
			w.violateLocked("half-open connection",
				"%d connections between n%d and n%d are still waiting for a retransmission at %v",
				n, a.number, b.number, time.Since(w.startTime))
		}
	}
}

// Limits on the request rate. The cluster may send idleFrames requests per
// second regardless of load, plus callFrames requests each time a call or load
// starts or returns.
const (
	idleFrames = 2000
	callFrames = 40
)

// checkRequestRate checks that the cluster has not sent too many requests since
// the previous check. The argument counts how often a call or load started or
// returned in that period. The period is normally one second. For the first
// check it covers the cluster's startup, which takes longer over slow links.
func (w *World) checkRequestRate(calls int64) {
	sent := w.packets.frames.Load()
	now := time.Since(w.startTime)
	limit := idleFrames*max(int64((now-w.framesAt)/time.Second), 1) + callFrames*calls
	w.framesAt = now
	if w.script.linearizable() {
		// Each static key is a request of its own, and the leader contacts each voter
		// for it. Every node reads these keys at the end.
		limit += int64(w.script.Group.StaticKeys * w.script.Nodes * 4)
	}
	w.mu.Lock()
	busy := w.backups.busyUntil > time.Since(w.startTime)
	w.mu.Unlock()
	// Large values are exempt because each one spans many frames.
	if n := sent - w.frames; n > limit && !w.script.Large && !busy {
		w.violate("too many requests", "%d requests in the second before %v, limit is %d",
			n, time.Since(w.startTime), limit)
	}
	w.frames = sent
}
