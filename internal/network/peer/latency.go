package peer

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

const (
	// defaultHedgeDelay is the hedge delay for a peer with no latency
	// measurements.
	defaultHedgeDelay = 10 * time.Millisecond
	minHedgeDelay     = 5 * time.Millisecond
	maxHedgeDelay     = time.Second

	// requestsPerHedge limits hedged reads to 2% of all reads. hedgeBurst is
	// the number of unused hedges that can accumulate.
	requestsPerHedge = 50
	hedgeBurst       = 32
)

var processStart = time.Now()

// callStats tracks a peer's latency and load, and its hedge budget. It is safe for
// concurrent use.
type callStats struct {
	latency   atomic.Int64 // moving average in nanoseconds, excluding loads
	observed  atomic.Int64 // time of the last sample, in nanoseconds since processStart
	tail      atomic.Int64 // estimated 98th percentile latency in nanoseconds
	reads     atomic.Int64 // number of reads sent; determines the hedge budget
	load      atomic.Int64 // in-flight request count last reported by the peer
	stalls    atomic.Int64 // number of times the peer has stopped being responsive
	times     stats.Recorder
	responses atomic.Int64
	failures  atomic.Int64

	mu sync.Mutex
	// spent is the used part of the hedge budget, measured in reads. Each hedge
	// adds requestsPerHedge, and unused budget beyond hedgeBurst hedges is
	// added too. It is guarded by mu.
	spent int64
}

// countRequest adds a read to the hedge budget, and ignores other requests.
func (h *callStats) countRequest(op uint8) {
	if op == protocol.OpGet || op == protocol.OpGetMany {
		h.reads.Add(1)
	}
}

// observe records the latency of a request. Most pings are sent when the peer is
// unusually slow, so they correct the average quickly but do not affect the hedge
// delay.
func (h *callStats) observe(d time.Duration, isPing bool) {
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
		if isPing {
			weight = max(weight, 0.5)
		}
		h.latency.Store(latency + int64(weight*float64(int64(d)-latency)))
	}
	if isPing {
		return
	}
	// Track the tail latency by stochastic approximation. The up and down steps
	// balance when one in requestsPerHedge samples exceeds the estimate
	// (Tierney, "A Space-Efficient Recursive Procedure for Estimating a
	// Quantile", 1983).
	tail := int64(h.hedgeDelay())
	if int64(d) > tail {
		tail += tail / 8
	} else {
		tail -= tail / (8 * (requestsPerHedge - 1))
	}
	h.tail.Store(min(max(tail, int64(minHedgeDelay)), int64(maxHedgeDelay)))
}

// hedgeDelay returns how long to wait for the peer before hedging a read. It
// approximates the peer's 98th percentile latency.
func (h *callStats) hedgeDelay() time.Duration {
	if tail := h.tail.Load(); tail != 0 {
		return time.Duration(tail)
	}
	return defaultHedgeDelay
}

// HedgeDelay returns how long to wait for m before hedging a read.
func (p *Pool) HedgeDelay(m ring.Member) time.Duration {
	if r := p.Find(m.Incarnation); r != nil {
		return r.stats.hedgeDelay()
	}
	return defaultHedgeDelay
}

// MayHedge reports whether the hedge budget allows hedging a slow read from m. If so,
// it charges the hedge to the budget.
func (p *Pool) MayHedge(m ring.Member) bool {
	r := p.Find(m.Incarnation)
	if r == nil || !r.stats.spendHedge() {
		return false
	}
	p.Hedges.Add(1)
	return true
}

func (h *callStats) spendHedge() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	reads := h.reads.Load()
	h.spent = max(h.spent, reads-hedgeBurst*requestsPerHedge)
	if h.spent > reads {
		return false
	}
	h.spent += requestsPerHedge
	return true
}

// Latency returns the smoothed round-trip time to the member with the given incarnation,
// or 0 if it is unknown.
func (p *Pool) Latency(incarnation uint64) time.Duration {
	if r := p.Find(incarnation); r != nil {
		return time.Duration(r.stats.latency.Load())
	}
	return 0
}
