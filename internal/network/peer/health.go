package peer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	DefaultHedgeDelay = 10 * time.Millisecond // with a peer that has not been measured yet
	minHedgeDelay     = 5 * time.Millisecond
	maxHedgeDelay     = time.Second

	// hedgeShare is how many requests there are to a hedge, 2 %; hedgeBurst is
	// how many hedges may have been saved up.
	requestsPerHedge = 50
	hedgeBurst       = 32

	MinStallTimeout = 30 * time.Millisecond // before a peer counts as stuck
	pingInterval    = 50 * time.Millisecond
	pingTimeout     = time.Second
)

var processStart = time.Now()

// health is what a node thinks of a peer's answers. It may be used
// concurrently.
type health struct {
	latency      atomic.Int64 // smoothed time of a request that needed no load, nanoseconds
	observed     atomic.Int64 // when latency changed last, nanoseconds after processStart
	tail         atomic.Int64 // the time that one request in hedgeShare takes longer than
	Reads        atomic.Int64 // reads: of one in hedgeShare another member may be asked as well
	load         atomic.Int64 // requests that it was working on when it last said so
	Unresponsive atomic.Bool  // it is out of the request path until it answers again
	breaker      atomic.Pointer[breaker]
	trips        atomic.Int64 // how often stuck was set
	times        stats.Recorder
	responses    atomic.Int64
	failures     atomic.Int64

	mu      sync.Mutex
	pinging bool  // guarded by mu
	spent   int64 // guarded by mu; of asked, what was used for hedges or is forfeited
}

// A breaker is open for as long as nothing comes over the connection on which
// a peer owes answers.
type breaker struct {
	conn  *mux.Conn
	heard time.Time
}

// observe notes how long a request took.
func (h *health) observe(d time.Duration) {
	h.times.Add(d, 1)
	now := int64(time.Since(processStart))
	age := now - h.observed.Swap(now)
	if latency := h.latency.Load(); latency == 0 {
		h.latency.Store(int64(d))
	} else {
		// The older what is known, the more weighs what is new: a peer that was
		// slow is asked seldom.
		weight := max(1.0/8, float64(age)/float64(age+int64(latencyHalfLife)))
		h.latency.Store(latency + int64(weight*float64(int64(d)-latency)))
	}
	// A quantile that is followed by steps: where the steps up and down
	// balance, one in hedgeShare is above it (Tierney, "A Space-Efficient
	// Recursive Procedure for Estimating a Quantile", 1983).
	tail := int64(h.HedgeDelay())
	if int64(d) > tail {
		tail += tail / 8
	} else {
		tail -= tail / (8 * (requestsPerHedge - 1))
	}
	h.tail.Store(min(max(tail, int64(minHedgeDelay)), int64(maxHedgeDelay)))
}

// Patience returns how long a request may take before it has taken longer than
// usual.
func (h *health) HedgeDelay() time.Duration {
	if tail := h.tail.Load(); tail != 0 {
		return time.Duration(tail)
	}
	return DefaultHedgeDelay
}

// Bounds returns patience, and after how long without a sign of life the peer
// counts as stuck.
func (h *health) Timeouts() (hedgeDelay, stallTimeout time.Duration) {
	hedgeDelay = h.HedgeDelay()
	return hedgeDelay, max(3*hedgeDelay, MinStallTimeout)
}

// MayHedge reports whether one more request may go to another member because
// this one takes long, and counts it.
func (h *health) MayHedge() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	reads := h.Reads.Load()
	h.spent = max(h.spent, reads-hedgeBurst*requestsPerHedge)
	if reads-h.spent < 0 {
		return false
	}
	h.spent += requestsPerHedge
	return true
}

// IsStuck reports whether the peer owes answers and has not said anything for
// much longer than usual.
func (r *Peer) IsStalled() bool {
	b := r.Health.breaker.Load()
	if b == nil {
		return false
	}
	if conn := r.Calls.Live.Load(); conn == b.conn && conn.LastRead().Equal(b.heard) {
		return true
	}
	r.Health.breaker.CompareAndSwap(b, nil)
	return false
}

// FoundStuck opens the breaker unless something has come from the peer since a
// request was sent to it, and reports whether it is open. That may not be known yet, as
// what came may not have been read: later is then closed when it is time to ask again, as long
// as a caller watches the peer.
func (r *Peer) CheckStalled(sent time.Time) (stalled bool, recheck <-chan struct{}) {
	conn := r.Calls.Live.Load()
	if conn == nil {
		return false, nil
	}
	heard := conn.LastRead()
	if heard.After(sent) {
		return false, nil
	}
	recheck = r.monitor.quietSignal.Next()
	if r.monitor.quiet.Load() < int64(minQuiet) {
		return false, recheck
	}
	if !r.IsStalled() && r.Health.breaker.CompareAndSwap(nil, &breaker{conn, heard}) { // all callers find it at once
		r.Health.trips.Add(1)
		r.Limiter.rejectWaiters()
	}
	return true, nil
}

// Healthy reports whether a member seems to be within reach: it neither
// refused the last connection nor is silent.
func (p *Pool) Healthy(m ring.Member) bool { return p.Rank(m) == 0 }

// Rank orders members by how likely they answer: 0 for those within reach, 1 for silent ones, 2 for
// those to which there is no connection.
func (p *Pool) Rank(m ring.Member) int {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return 2
	}
	if r.route.via.Load() != nil {
		return 0
	}
	if r.Calls.failing() {
		return 2
	}
	if r.Health.Unresponsive.Load() {
		return 1
	}
	return 0
}

// Overdue returns how long to wait before another member is asked as well what one was asked at a time. 0: that
// one is late, or there is no connection to it.
func (p *Pool) TimeUntilHedge(m ring.Member, sent time.Time) time.Duration {
	r := p.Find(m.Incarnation)
	if r == nil || r.Calls.Live.Load() == nil && r.route.via.Load() == nil {
		return 0
	}
	hedgeDelay, stallTimeout := r.Health.Timeouts()
	switch elapsed := time.Since(sent); {
	case elapsed < hedgeDelay:
		return hedgeDelay - elapsed
	case r.Health.MayHedge():
		p.Hedges.Add(1)
		return 0
	case elapsed < stallTimeout:
		return stallTimeout - elapsed
	case r.sinceHeard() < elapsed: // it has much to do
		return stallTimeout
	default:
		return 0
	}
}

// IsSilent reports whether a member is out of the request path until it answers
// a ping.
func (p *Pool) IsUnresponsive(m ring.Member) bool {
	r := p.Find(m.Incarnation)
	return r != nil && r.Health.Unresponsive.Load()
}

// IsConnected reports whether there is a connection to a member, or to one that has left.
func (p *Pool) IsConnected(m ring.Member) bool {
	r := p.Find(m.Incarnation)
	return r != nil && r.Calls.Live.Load() != nil
}

// Suspect takes a silent member out of the request path, until it answers a
// ping. One from which something else came meanwhile only takes its time.
func (p *Pool) Suspect(m ring.Member) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return
	}
	if r.sinceHeard() < p.Timeouts.SilenceTimeout/2 {
		return
	}
	p.CheckLink(m)
	r.Health.mu.Lock()
	defer r.Health.mu.Unlock()
	if r.Health.pinging {
		return
	}
	r.Health.Unresponsive.Store(true)
	r.Limiter.rejectWaiters()
	r.Health.pinging = p.Go(func(ctx context.Context) { p.pingUntilAnswered(ctx, m, r) })
}

func (p *Pool) pingUntilAnswered(ctx context.Context, m ring.Member, r *Peer) {
	defer func() {
		r.Health.mu.Lock()
		r.Health.pinging = false
		r.Health.Unresponsive.Store(false)
		r.Health.mu.Unlock()
	}()
	for ctx.Err() == nil {
		if _, ok := p.View.Load().Find(m.Incarnation); !ok {
			return
		}
		ping, cancel := context.WithTimeout(ctx, pingTimeout)
		_, err := p.Call(ping, m, mux.Request{Op: protocol.OpPing}, nil)
		cancel()
		if err == nil || IsPermanent(err) { // a refusal is an answer as well
			return
		}
		task.Sleep(ctx, pingInterval)
	}
}
