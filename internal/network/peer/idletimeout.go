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

// A large request or answer takes its time on a slow link, and behind another large one. So its
// time is not bounded as a whole, but the time in which nothing of it moves: bytes that come over
// the connection for bulk are signs of life. The receiver of a large request gives such signs while
// the request comes in (mux), and a large answer is such a sign itself.

const (
	// bulkSilence is how long a member that is asked for something large may
	// send nothing of it.
	bulkIdleTimeout = 500 * time.Millisecond
	// leastRate is what a link is taken to carry at least, in bytes a second, where
	// something has to have an end all the same.
	minBandwidth = 64 << 10
)

// SlowTime is how long so many bytes take at leastRate.
func MaxTransferTime(size int) time.Duration {
	return time.Duration(size) * time.Second / minBandwidth
}

// TravelsAsBulk reports whether a body of some size takes the connection for bulk.
func IsBulk(size int) bool { return size > mux.MaxFrameBody }

// answersInBulk reports whether the answers to requests are pages of entries.
func hasBulkResponse(op uint8) bool {
	return op == protocol.OpSync || op == protocol.OpSnapshot || op == protocol.OpLinearSnapshot
}

// largeAtOnce is how many bytes of large writes of this process's own callers are under way to one
// member at a time, unless one alone has more; the others wait. The member has room for as much
// again, so that copies of what it sends out itself always find some: no request may wait for these
// in turn.
const maxLargeWriteBytes = 32 << 20

// Turn waits until a large write may be sent to a member. The caller calls done when
// it is over.
func (p *Pool) AcquireLargeWrite(ctx context.Context, m ring.Member, size int) (release func(), err error) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return nil, err
	}
	weight := int64(min(size, maxLargeWriteBytes))
	if err := r.largeWrites.Acquire(ctx, weight); err != nil {
		return nil, fmt.Errorf("%w: large writes to %s are under way: %w", protocol.ErrUnavailable, m, err)
	}
	return func() { r.largeWrites.Release(weight) }, nil
}

// sinceMoved returns how long ago something came over a connection for bulk to a member, or in the
// attempt to make it. Where requests to the member go through another one now, both ways count:
// what was sent before is on the direct one.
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

// sinceBulk returns how long ago something came over the connection for bulk, or in the attempt to
// make it.
func (r *Peer) sinceBulk() time.Duration {
	if conn := r.Bulk.Live.Load(); conn != nil {
		return conn.SinceLastRead()
	}
	return r.Bulk.sinceProgress()
}

// sinceHeard returns how long ago something came from a peer, by any connection
// for calls.
func (r *Peer) sinceHeard() time.Duration {
	since := time.Hour
	for _, c := range []*connector{&r.Calls, &r.Bulk} {
		if conn := c.Live.Load(); conn != nil {
			since = min(since, conn.SinceLastRead())
		}
	}
	return since
}

// A quietTimer calls end when a bound has passed in which there was no sign of
// life. It may be used concurrently.
type idleTimer struct {
	remaining func() time.Duration // how much longer it may be quiet, when the bound has passed; 0 or less: not at all
	onIdle    func()

	mu      sync.Mutex
	timer   *time.Timer // guarded by mu, as are the others
	stopped bool
	fired   bool
}

// NewQuietTimer returns a timer that calls end after bound, unless left says by then that there is
// still time.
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
		return // the member has said something just now
	}
	if rest := t.remaining(); rest > 0 {
		t.timer.Reset(rest)
		return
	}
	t.fired = true
	t.onIdle()
}

// Stop ends the watching.
func (t *idleTimer) Stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopped = true
	t.timer.Stop()
}

// Again begins to watch anew.
func (t *idleTimer) Reset(timeout time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.fired {
		t.stopped = false
		t.timer.Reset(timeout)
	}
}

// struck reports whether end was called.
func (t *idleTimer) hasFired() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fired
}

// QuietLeft returns a function for a quietTimer: how much longer a request, large or
// not, may be without a sign of life, which has a bound.
func (p *Pool) IdleRemaining(incarnation uint64, large bool, timeout time.Duration) func() time.Duration {
	return func() time.Duration {
		if !large {
			return 0
		}
		return timeout - p.sinceBulkProgress(incarnation)
	}
}

// CallWithin is call for a request that may take so long without a sign of life.
func (p *Pool) CallWithIdleTimeout(ctx context.Context, timeout time.Duration, m ring.Member, req mux.Request) (mux.Reply, error) {
	large := hasBulkResponse(req.Op) || IsBulk(len(req.Body)+len(req.Tail))
	return p.AwaitWithIdleTimeout(ctx, timeout, m.Incarnation, large, p.DeferredCall(m, req))
}

// Within waits for an answer of a member, which may take so long without a sign of life. large says that it, or the request, is.
func (p *Pool) AwaitWithIdleTimeout(ctx context.Context, timeout time.Duration, incarnation uint64, large bool, response Response) (mux.Reply, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timer := NewIdleTimer(timeout, p.IdleRemaining(incarnation, large, timeout), cancel)
	defer timer.Stop()
	return response(ctx, nil)
}

// Brief returns a context that ends after a bound, unless told hears that an answer is large
// or that it waits for a load. The caller bounds the time of these.
func WithResponseTimeout(ctx context.Context, timeout time.Duration) (bounded context.Context, onProgress func(mux.Reply), end func()) {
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

// WhileMoving returns a context that ends after most, or when what moved returns has
// been the same for the time idle.
func WithProgressTimeout(ctx context.Context, idle, limit time.Duration, progress func() int64) (context.Context, context.CancelFunc) {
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
