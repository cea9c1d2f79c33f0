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
	// DefaultHedgeDelay is the hedge delay for a peer with no latency
	// measurements.
	DefaultHedgeDelay = 10 * time.Millisecond
	minHedgeDelay     = 5 * time.Millisecond
	maxHedgeDelay     = time.Second

	// requestsPerHedge limits hedged reads to 2% of all reads. hedgeBurst is
	// the number of unused hedges that can accumulate.
	requestsPerHedge = 50
	hedgeBurst       = 32

	// MinStallTimeout is the minimum time without a response before a peer is
	// considered stalled.
	MinStallTimeout = 30 * time.Millisecond
	pingInterval    = 50 * time.Millisecond
	pingTimeout     = time.Second
)

var processStart = time.Now()

// health tracks a peer's latency, load and responsiveness. It is safe for
// concurrent use.
type health struct {
	latency      atomic.Int64 // moving average in nanoseconds, excluding loads
	observed     atomic.Int64 // time of the last sample, in nanoseconds since processStart
	tail         atomic.Int64 // estimated 98th percentile latency in nanoseconds
	Reads        atomic.Int64 // number of reads sent; determines the hedge budget
	load         atomic.Int64 // in-flight request count last reported by the peer
	Unresponsive atomic.Bool  // whether requests avoid the peer until a ping succeeds
	breaker      atomic.Pointer[breaker]
	trips        atomic.Int64 // number of times the breaker has opened
	times        stats.Recorder
	responses    atomic.Int64
	failures     atomic.Int64

	mu      sync.Mutex
	pinging bool // guarded by mu
	// spent is the used part of the hedge budget, measured in reads. Each hedge
	// adds requestsPerHedge, and unused budget beyond hedgeBurst hedges is
	// added too. It is guarded by mu.
	spent int64
}

// A breaker represents a circuit breaker that has tripped because a peer
// stalled. It stays tripped (open) until conn receives data or is replaced by a
// new connection or a relay.
type breaker struct {
	conn  *mux.Conn
	heard time.Time
}

// observe records the latency of a request.
func (h *health) observe(d time.Duration) {
	h.times.Add(d, 1)
	now := int64(time.Since(processStart))
	age := now - h.observed.Swap(now)
	if latency := h.latency.Load(); latency == 0 {
		h.latency.Store(int64(d))
	} else {
		// The older the estimate, the more weight the new sample gets. A slow
		// peer receives few requests, so its average would otherwise be slow to
		// recover.
		weight := max(1.0/8, float64(age)/float64(age+int64(latencyHalfLife)))
		h.latency.Store(latency + int64(weight*float64(int64(d)-latency)))
	}
	// Track the tail latency by stochastic approximation. The up and down steps
	// balance when one in requestsPerHedge samples exceeds the estimate
	// (Tierney, "A Space-Efficient Recursive Procedure for Estimating a
	// Quantile", 1983).
	tail := int64(h.HedgeDelay())
	if int64(d) > tail {
		tail += tail / 8
	} else {
		tail -= tail / (8 * (requestsPerHedge - 1))
	}
	h.tail.Store(min(max(tail, int64(minHedgeDelay)), int64(maxHedgeDelay)))
}

// HedgeDelay returns how long to wait for the peer before hedging a read. It
// approximates the peer's 98th percentile latency.
func (h *health) HedgeDelay() time.Duration {
	if tail := h.tail.Load(); tail != 0 {
		return time.Duration(tail)
	}
	return DefaultHedgeDelay
}

// Timeouts returns the hedge delay, and how long the peer may send no data
// before it is considered stalled.
func (h *health) Timeouts() (hedgeDelay, stallTimeout time.Duration) {
	hedgeDelay = h.HedgeDelay()
	return hedgeDelay, max(3*hedgeDelay, MinStallTimeout)
}

// MayHedge reports whether the hedge budget allows hedging a slow read to this
// peer. If so, it charges the hedge to the budget.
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

// IsStalled reports whether the peer's circuit breaker is open, which means
// that the peer has outstanding requests and has sent no data for much longer
// than its usual latency.
func (r *Peer) IsStalled() bool {
	b := r.Health.breaker.Load()
	if b == nil {
		return false
	}
	// The keepalive eventually closes the connection to a stalled peer. The
	// breaker must stay open after that. Otherwise reads would wait for a dial
	// that cannot succeed.
	conn := r.Calls.Live.Load()
	replaced := conn != b.conn && (conn != nil || r.route.via.Load() != nil)
	if !replaced && b.conn.LastRead().Equal(b.heard) {
		return true
	}
	r.Health.breaker.CompareAndSwap(b, nil)
	return false
}

// CheckStalled opens the peer's circuit breaker if no data has arrived from the
// peer since the given send time, and reports whether the breaker is open.
//
// Data may have arrived without being read yet, so the liveness monitor must
// first confirm that the peer is silent. Until then, CheckStalled returns false
// and a channel that is closed when the caller should check again. The channel
// is closed only while a Watch on the peer is active.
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
	// Many callers detect the stall at once. Only the first opens the breaker.
	if !r.IsStalled() && r.Health.breaker.CompareAndSwap(nil, &breaker{conn, heard}) {
		r.Health.trips.Add(1)
		r.Limiter.rejectWaiters()
	}
	return true, nil
}

// Healthy reports whether m appears to be reachable, that is, whether its Rank
// is 0.
func (p *Pool) Healthy(m ring.Member) bool { return p.Rank(m) == 0 }

// Rank orders members by how likely they are to respond. It returns 0 if m
// appears to be reachable, 1 if m is unresponsive, and 2 if the last dial to m
// failed.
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

// TimeUntilHedge returns how much longer to wait before hedging a request that
// was sent to m at the given time. It returns 0 if the request should be hedged
// now, because m is slow or not connected.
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
	case r.sinceHeard() < elapsed: // the peer is alive but busy
		return stallTimeout
	default:
		return 0
	}
}

// IsUnresponsive reports whether m has been marked unresponsive. Requests avoid
// such a member until it responds to a ping.
func (p *Pool) IsUnresponsive(m ring.Member) bool {
	r := p.Find(m.Incarnation)
	return r != nil && r.Health.Unresponsive.Load()
}

// IsConnected reports whether this node has a connection to m for ordinary
// calls. It also works for a member that has already left the cluster.
func (p *Pool) IsConnected(m ring.Member) bool {
	r := p.Find(m.Incarnation)
	return r != nil && r.Calls.Live.Load() != nil
}

// Suspect marks m as unresponsive, so that requests avoid it until it responds
// to a ping. It does nothing if data has recently arrived from m, because m is
// then merely slow.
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

// pingUntilAnswered pings m until it responds or leaves the view, and then
// clears its unresponsive flag.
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
		if err == nil || IsPermanent(err) { // a rejection also shows that m is alive
			return
		}
		task.Sleep(ctx, pingInterval)
	}
}
