package peer

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// A large request or response can take arbitrarily long on a slow link or
// behind another large transfer. Such calls therefore use an idle timeout
// instead of a deadline, and any data received on the bulk connection extends
// the timeout. While a large response is arriving, its own chunks extend the
// timeout. While a large request is being sent, the receiver's keepalives do.

const (
	// bulkIdleTimeout is how long a member may send no data while a large
	// response from it is outstanding.
	bulkIdleTimeout = 500 * time.Millisecond
	// minBandwidth is the assumed minimum link speed in bytes per second. It is
	// used for transfers that need a fixed deadline.
	minBandwidth = 64 << 10
)

// MaxTransferTime returns the time needed to send size bytes at minBandwidth.
func MaxTransferTime(size int) time.Duration {
	return time.Duration(size) * time.Second / minBandwidth
}

// IsBulk reports whether a body of size bytes must use the bulk connection.
func IsBulk(size int) bool { return size > mux.MaxFrameBody }

// hasBulkResponse reports whether the response to op is a page of entries,
// which must use the bulk connection.
func hasBulkResponse(op uint8) bool {
	return op == protocol.OpSync || op == protocol.OpSnapshot || op == protocol.OpLinearSnapshot
}

// maxLargeWriteBytes limits the total size of the large writes that this node,
// as their coordinator, has in flight to one member. A write that exceeds the
// limit by itself is sent alone. The member's receive budget is twice this
// size. That always leaves room for replication traffic, which must never queue
// behind these writes.
const maxLargeWriteBytes = 32 << 20

// AcquireLargeWrite blocks until a large write of size bytes may be sent to m.
// The caller must call release when the write finishes.
func (p *Pool) AcquireLargeWrite(ctx context.Context, m ring.Member, size int) (release func(), err error) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return nil, err
	}
	weight := int64(min(size, maxLargeWriteBytes))
	if err := r.largeWrites.Acquire(ctx, weight); err != nil {
		return nil, fmt.Errorf("%w: too many large writes in flight to %s: %w", protocol.ErrUnavailable, m, err)
	}
	return func() { r.largeWrites.Release(weight) }, nil
}

// sinceBulkProgress returns the time since data last arrived on the bulk
// connection to a member. If the member has a relay, the relay's bulk
// connection also counts. The direct connection still counts because it carries
// requests that were sent before the switch to the relay.
func (p *Pool) sinceBulkProgress(incarnation uint64) time.Duration {
	r := p.Find(incarnation)
	if r == nil {
		return time.Hour
	}
	since := r.sinceBulk()
	if via := r.route.via.Load(); via != nil {
		if t := p.Find(via.Incarnation); t != nil {
			since = min(since, t.sinceBulk())
		}
	}
	return since
}

// sinceBulk returns the time since data last arrived on the bulk connection, or
// since its dial last made progress if it is not connected.
func (r *Peer) sinceBulk() time.Duration {
	if conn := r.Bulk.Live.Load(); conn != nil {
		return conn.SinceLastRead()
	}
	return r.Bulk.sinceProgress()
}

// sinceHeard returns the time since data last arrived on the calls or bulk
// connection, or an hour if neither is open.
func (r *Peer) sinceHeard() time.Duration {
	since := time.Hour
	for _, c := range []*connector{&r.Calls, &r.Bulk} {
		if conn := c.Live.Load(); conn != nil {
			since = min(since, conn.SinceLastRead())
		}
	}
	return since
}

// An idleTimer calls onIdle once a timeout passes without activity. It is safe
// for concurrent use.
type idleTimer struct {
	// remaining is called when the timer expires. A positive result extends the
	// timer by that duration.
	remaining func() time.Duration
	onIdle    func()

	// mu guards the fields below.
	mu      sync.Mutex
	timer   *time.Timer
	stopped bool
	fired   bool
}

// NewIdleTimer returns a timer that expires after timeout and then calls the
// function remaining. If that function returns a positive duration, the timer
// waits that long and checks again. Otherwise the timer calls onIdle.
func NewIdleTimer(timeout time.Duration, remaining func() time.Duration, onIdle func()) *idleTimer {
	t := &idleTimer{remaining: remaining, onIdle: onIdle}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer = time.AfterFunc(timeout, t.fire)
	return t
}

func (t *idleTimer) fire() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.stopped {
		return // Stop was called just as the timer expired
	}
	if rest := t.remaining(); rest > 0 {
		t.timer.Reset(rest)
		return
	}
	t.fired = true
	t.onIdle()
}

// Stop stops the timer.
func (t *idleTimer) Stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopped = true
	t.timer.Stop()
}

// Reset restarts the timer with a new timeout, unless it has already fired.
func (t *idleTimer) Reset(timeout time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.fired {
		t.stopped = false
		t.timer.Reset(timeout)
	}
}

// hasFired reports whether onIdle was called.
func (t *idleTimer) hasFired() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fired
}

// IdleRemaining returns a function, for use with NewIdleTimer, that computes
// how much of the timeout is left for a request to the given member. If large
// is true, activity on the bulk connection extends the timeout. Otherwise the
// timeout is never extended.
func (p *Pool) IdleRemaining(incarnation uint64, large bool, timeout time.Duration) func() time.Duration {
	return func() time.Duration {
		if !large {
			return 0
		}
		return timeout - p.sinceBulkProgress(incarnation)
	}
}

// ResponseTimeRemaining returns a function, for use with NewIdleTimer, that
// computes how much longer to wait for a response of any size from m. The wait
// ends when m has sent no data for timeout plus its estimated latency, or twice
// timeout at most. The function returns 0 if the route to m has changed, because
// the request may be stuck on the old route.
//
// A relay forwards only complete messages, so a relayed response shows no
// progress. The wait then lasts until runLinkCheck drops the relay. With or
// without a relay, the caller also needs an overall deadline.
func (p *Pool) ResponseTimeRemaining(m ring.Member, timeout time.Duration) func() time.Duration {
	r := p.Find(m.Incarnation)
	if r == nil { // This is the first request to m, so there is no activity to observe.
		return func() time.Duration { return 0 }
	}
	start, via := time.Now(), r.route.via.Load()
	return func() time.Duration {
		if r.route.via.Load() != via {
			return 0
		}
		if via != nil {
			return timeout
		}
		silence := min(time.Since(start), r.sinceHeard(), r.Calls.sinceProgress(), r.Bulk.sinceProgress())
		// The latency estimate can include a long pause of m, so it is capped.
		return timeout + min(time.Duration(r.Health.latency.Load()), timeout) - silence
	}
}

// CallWithIdleTimeout is like Call, but cancels the request after timeout. For
// a large request or response, the timeout restarts whenever the bulk
// connection receives data.
func (p *Pool) CallWithIdleTimeout(
	ctx context.Context, timeout time.Duration, m ring.Member, req mux.Request,
) (mux.Reply, error) {
	large := hasBulkResponse(req.Op) || IsBulk(len(req.Body)+len(req.Tail))
	return p.AwaitWithIdleTimeout(ctx, timeout, m.Incarnation, large, p.DeferredCall(m, req))
}

// AwaitWithIdleTimeout waits for a member's response and cancels the request
// after timeout. If large is true, the timeout restarts whenever the bulk
// connection receives data.
func (p *Pool) AwaitWithIdleTimeout(
	ctx context.Context, timeout time.Duration, incarnation uint64, large bool, response Response,
) (mux.Reply, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timer := NewIdleTimer(timeout, p.IdleRemaining(incarnation, large, timeout), cancel)
	defer timer.Stop()
	return response(ctx, nil)
}

// WithResponseTimeout returns a context that is canceled after timeout, and a
// progress callback to pass to the call. The callback disables the timeout if
// the peer reports that the response is large, or that it is waiting for a
// load. The caller must bound those two cases itself. The caller must also call
// the returned function end to release the context.
func WithResponseTimeout(
	ctx context.Context, timeout time.Duration,
) (bounded context.Context, onProgress func(mux.Reply), end func()) {
	bounded, cancel := context.WithCancel(ctx)
	timer := NewIdleTimer(timeout, func() time.Duration { return 0 }, cancel)
	onProgress = func(r mux.Reply) {
		if r.Code == protocol.ProgressBulk || r.Code == protocol.ProgressLoading {
			timer.Stop()
		}
	}
	return bounded, onProgress, func() {
		timer.Stop()
		cancel()
	}
}

// WithProgressTimeout returns a context that is canceled when work stops making
// progress, that is, when the result of the progress function stays the same
// for the idle duration. The context is also canceled once limit has elapsed.
func WithProgressTimeout(
	ctx context.Context, idle, limit time.Duration, progress func() int64,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	last := progress()
	timer := NewIdleTimer(idle, func() time.Duration {
		now := progress()
		if now == last {
			return 0
		}
		last = now
		return idle
	}, cancel)
	return ctx, func() {
		timer.Stop()
		cancel()
	}
}
