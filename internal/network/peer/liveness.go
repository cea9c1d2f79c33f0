package peer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// This file decides whether a peer that has not replied yet is still responsive. It
// does no I/O and reads no clock; monitor.go reports events and carries out decisions.
//
// Silence is time in which this process ran and no response arrived from the peer. Any
// reply, any part of a large message and any step of a dial ends the silence. Time in
// which this node's goroutines wait for a CPU (scheduler lag) does not count, because
// replies may then be waiting to be read.
//
// The times below assume the default heartbeat and a fast network, and are derived in
// the section "Timeouts" of docs/design/assumptions.md. If a peer stops responding to
// a read:
//
//	 20 ms  The peer is marked as stalled, so reads also go to the next owner. The
//	        peer is pinged. A peer that is merely slow answers, which ends the silence.
//	 70 ms  If the read may load the key, other members are asked whether they reach
//	        the peer. For other reads, this search for a relay starts at 250 ms.
//	250 ms  The call ends with ErrSilent. The peer is marked as silent, so requests
//	        prefer other members.
//	270 ms  A member that reaches the peer becomes its relay. The direct connections
//	        are closed, so that their calls are retried through the relay.
//
// Linearizable requests and repairs follow the same steps, without the stall. A write
// to an Available cache never ends on silence, because the peer may still execute it:
//
//	250 ms  The peer is pinged.
//	300 ms  The search for a relay starts.
//	500 ms  A relay takes over, or else the peer is marked as silent.
//	 2.5 s  The write's own deadline passes, and it fails over to the next owner.
//
// If no call is waiting, the ping and the search start when gossip suspects the peer.
// They repeat until the peer answers a direct ping, which makes it responsive again,
// or leaves the view. Silence never removes a member. Package gossip does that, after
// about 2 s, and the requests that are still in flight then fail.

// A Wait says how long a call waits for its reply. With the zero Wait, the call ends
// only with a reply, a broken connection or its context.
//
// If Silence is set, the Wait stops applying once the peer reports that it is
// working on the request, because giving up could load a key twice.
type Wait struct {
	// Silence ends the call with ErrSilent after this much silence. A distant or
	// busy peer gets more time. Zero tolerates any silence.
	Silence time.Duration
	// Limit ends the call with ErrNoReply even if the peer is alive, because its
	// handler may be stuck. It excludes scheduler lag, network latency and the time
	// in which a dial or a large message advances on the call's connection. A
	// smaller request gets its MaxTransferTime instead. Zero means no limit.
	Limit time.Duration
	// Obsolete, if not nil, is polled once the time that counts toward Limit
	// reaches Silence. If it returns true, the call ends with ErrNoReply. It must
	// not block.
	Obsolete func() bool
	// OnStall is set only for requests that a healthy peer answers at once. It is
	// called if the call marks the peer as stalled, and must not block or use the Pool.
	OnStall func()
	// OnProgress, if not nil, is called for each progress reply.
	OnProgress func(mux.Reply)
}

// The errors with which a Wait ends a call. Both mean that the outcome is unknown:
// the peer may be alive, and may have executed the request.
var (
	ErrSilent  = errors.New("peer is silent")
	ErrNoReply = fmt.Errorf("no reply: %w", context.DeadlineExceeded)
)

const (
	// pingInterval is the delay after a failed ping, and the time that a ping may take
	// beyond the usual latency before a check searches for a relay.
	pingInterval = 50 * time.Millisecond
	// silencePerCall is added to the tolerated silence for each outstanding call, up
	// to maxExtraSilence, because a burst delays the first reply on both nodes.
	silencePerCall  = time.Millisecond
	maxExtraSilence = 2 * time.Second
	// minStallTimeout is the shortest silence that marks a peer as stalled.
	minStallTimeout = 20 * time.Millisecond
)

// thresholds holds the settings and measurements from which the timeouts for one
// peer are derived.
type thresholds struct {
	silence, route      time.Duration // see cluster.Timeouts
	latency, hedgeDelay time.Duration // average and 98th percentile round trip
	calls               int64         // number of outstanding calls
	slowdown            int           // see clock.PauseDetector.Slowdown
}

// roundTrip returns the peer's latency. The estimate can include a long pause of the
// peer, so it is capped.
func (t *thresholds) roundTrip() time.Duration { return min(t.latency, t.silence) }

// stallAfter returns the silence after which a read marks a peer as stalled.
func stallAfter(hedgeDelay time.Duration) time.Duration { return max(2*hedgeDelay, minStallTimeout) }

// tolerated extends the given silence for a distant or busy peer.
func (t *thresholds) tolerated(silence time.Duration) time.Duration {
	otherCalls := time.Duration(max(t.calls-1, 0))
	distant := max(min(t.latency*3/2, 2*t.silence), 3*t.hedgeDelay)
	return max(silence, distant) + min(otherCalls*silencePerCall, maxExtraSilence)
}

// A tick describes the time since the previous tick.
type tick struct {
	ran          time.Duration // how long this process ran
	quiet        time.Duration // the part of ran after the last data from the peer
	heard        bool          // whether any data arrived from the peer
	transferring bool          // whether a dial or a large message advanced on the call's connection
}

// A waitState is the state of one call that waits for a peer.
type waitState struct {
	Wait
	quiet  time.Duration // current silence
	waited time.Duration // time that counts toward Limit
}

// advance applies a tick to the call, and reports its silence to l. It returns the
// error that ends the call, or nil.
func (w *waitState) advance(l *liveness, k tick, t *thresholds) error {
	if k.heard {
		w.quiet = 0
		w.OnStall = nil
	}
	if k.transferring {
		w.waited = max(w.waited-k.ran, 0) // Progress makes up for earlier gaps.
	} else {
		w.waited += k.ran
	}
	w.quiet += k.quiet

	if w.OnStall != nil && w.quiet >= stallAfter(t.hedgeDelay) {
		l.mark(stalled, probePing)
		w.OnStall()
		w.OnStall = nil
	}
	if w.quiet >= t.silence {
		l.mark(responsive, probeLink)
	} else if w.Silence != 0 && w.Silence < 2*t.silence && w.quiet >= t.silence/10 {
		l.mark(responsive, probePing) // Ping early, so that a peer 200 ms away can answer in time.
	}
	switch {
	case w.Silence != 0 && w.quiet >= t.tolerated(w.Silence):
		l.mark(silent, probeLink)
		return ErrSilent
	case w.Limit != 0 && w.waited >= w.Limit+2*t.roundTrip(),
		w.Obsolete != nil && w.waited >= w.Silence && w.Obsolete():
		l.mark(responsive, probePing) // The latency may have grown.
		return ErrNoReply
	}
	return nil
}

// A status says how requests treat a peer.
type status uint32

const (
	responsive status = iota // the peer answers, directly or through its relay
	stalled                  // reads are hedged at once, until any data arrives
	silent                   // requests avoid the peer, until it answers a ping
)

// A probe is the effort that is made to reach a peer.
type probe uint8

const (
	probeNone probe = iota
	probePing       // ping the peer over the direct link
	probeLink       // check the link: ping, and search for a relay
)

// liveness is the state of one peer. The zero value is a peer that answers directly.
type liveness struct {
	status    status
	probe     probe
	relay     *ring.Member // the member that carries requests, or nil for the direct link
	candidate *ring.Member // the member that becomes the relay if the direct link is down

	quiet        time.Duration // silence since the probe began
	failedPings  int
	broken       bool // whether the direct link is known to be down
	ping, search job
}

// A job is background work of which at most one instance runs at a time.
type job struct {
	running bool
	delay   time.Duration // time until the job may start again
}

// startIf marks the job as running and returns true if the job is wanted and due.
func (j *job) startIf(wanted bool) bool {
	start := wanted && !j.running && j.delay <= 0
	j.running = j.running || start
	return start
}

// mark raises the status and the probe to at least the given levels. The status of
// a peer with a relay does not depend on the direct link.
func (l *liveness) mark(s status, p probe) {
	l.probe = max(l.probe, p)
	if l.relay == nil {
		l.status = max(l.status, s)
	}
}

// advance applies a tick.
func (l *liveness) advance(k tick) {
	if k.heard {
		l.quiet = 0
		if l.status == stalled {
			l.status = responsive
		}
	}
	if l.probe != probeNone && l.relay == nil {
		l.quiet += k.quiet
	}
	l.ping.delay -= k.ran
	l.search.delay -= k.ran
}

// decide is called after every event. It applies the timeouts of the probe, and
// returns the jobs that the caller must start. While the peer has a relay, the
// search verifies that relay.
func (l *liveness) decide(t *thresholds) (ping, search bool) {
	// The links of an overloaded process are more likely slow than down, and a relay
	// would add to the load.
	quiet := l.quiet / time.Duration(t.slowdown)
	timedOut := quiet >= t.tolerated(t.silence)
	if l.candidate != nil && (timedOut || l.broken) {
		l.useRelay(l.candidate)
	} else if timedOut {
		l.mark(silent, probeLink)
	}
	overdue := l.broken || quiet >= pingInterval+t.roundTrip()
	return l.ping.startIf(l.probe != probeNone),
		l.search.startIf(l.probe == probeLink && overdue && l.candidate == nil)
}

// reset ends the probe and returns to the direct link.
func (l *liveness) reset() {
	*l = liveness{ping: job{running: l.ping.running}, search: job{running: l.search.running}}
}

// pingAnswered records that the peer has answered over the direct link.
func (l *liveness) pingAnswered() {
	l.ping.running = false
	l.reset()
}

// pingFailed records that the connection of a ping broke or could not be dialed. A
// single reset does not show that the link is down, because the next dial may succeed.
func (l *liveness) pingFailed(dialFailed bool, t *thresholds) {
	l.mark(responsive, probeLink)
	l.failedPings++
	l.broken = l.broken || dialFailed || l.failedPings > 1
	l.ping = job{delay: pingInterval}
	if l.relay != nil {
		l.ping.delay = t.route
	}
}

// searchEnded records the relay that a search has found, or nil, and the delay before
// the next search.
func (l *liveness) searchEnded(found *ring.Member, delay time.Duration) {
	l.search = job{}
	if l.probe == probeLink {
		l.candidate = found
		l.search.delay = delay
	}
}

// useRelay routes requests through a member until the direct link recovers.
func (l *liveness) useRelay(relay *ring.Member) {
	l.status = responsive
	l.probe = probeLink
	l.broken = true
	l.relay = relay
	l.candidate = nil
	l.quiet = 0
}

// relayFailed stops using a relay, unless it has been replaced already.
func (l *liveness) relayFailed(relay *ring.Member) {
	if l.relay == relay {
		l.relay = nil
		l.ping.delay = 0
		l.search.delay = 0
	}
}
