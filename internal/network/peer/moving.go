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
	bulkSilence = 500 * time.Millisecond
	// leastRate is what a link is taken to carry at least, in bytes a second, where
	// something has to have an end all the same.
	leastRate = 64 << 10
)

// SlowTime is how long so many bytes take at leastRate.
func SlowTime(size int) time.Duration {
	return time.Duration(size) * time.Second / leastRate
}

// TravelsAsBulk reports whether a body of some size takes the connection for bulk.
func TravelsAsBulk(size int) bool { return size > mux.MaxWhole }

// answersInBulk reports whether the answers to requests are pages of entries.
func answersInBulk(op uint8) bool {
	return op == protocol.OpSync || op == protocol.OpCopy || op == protocol.OpArchive
}

// largeAtOnce is how many bytes of large writes of this process's own callers are under way to one
// member at a time, unless one alone has more; the others wait. The member has room for as much
// again, so that copies of what it sends out itself always find some: no request may wait for these
// in turn.
const largeAtOnce = 32 << 20

// Turn waits until a large write may be sent to a member. The caller calls done when
// it is over.
func (p *Pool) Turn(ctx context.Context, m ring.Member, size int) (done func(), err error) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return nil, err
	}
	weight := int64(min(size, largeAtOnce))
	if err := r.large.Acquire(ctx, weight); err != nil {
		return nil, fmt.Errorf("%w: large writes to %s are under way: %w", protocol.ErrUnavailable, m, err)
	}
	return func() { r.large.Release(weight) }, nil
}

// sinceMoved returns how long ago something came over a connection for bulk to a member, or in the
// attempt to make it. Where requests to the member go through another one now, both ways count:
// what was sent before is on the direct one.
func (p *Pool) sinceMoved(incarnation uint64) time.Duration {
	r := p.Find(incarnation)
	if r == nil {
		return time.Hour
	}
	since := r.sinceBulk()
	if through := r.route.through.Load(); through != nil {
		if t := p.Find(through.Incarnation); t != nil {
			since = min(since, t.sinceBulk())
		}
	}
	return since
}

// sinceBulk returns how long ago something came over the connection for bulk, or in the attempt to
// make it.
func (r *Peer) sinceBulk() time.Duration {
	if conn := r.Bulk.Live.Load(); conn != nil {
		return conn.SinceHeard()
	}
	return r.Bulk.sinceStep()
}

// sinceHeard returns how long ago something came from a peer, by any connection
// for calls.
func (r *Peer) sinceHeard() time.Duration {
	since := time.Hour
	for _, c := range []*connector{&r.Calls, &r.Bulk} {
		if conn := c.Live.Load(); conn != nil {
			since = min(since, conn.SinceHeard())
		}
	}
	return since
}

// A quietTimer calls end when a bound has passed in which there was no sign of
// life. It may be used concurrently.
type quietTimer struct {
	left func() time.Duration // how much longer it may be quiet, when the bound has passed; 0 or less: not at all
	end  func()

	mu      sync.Mutex
	timer   *time.Timer // guarded by mu, as are the others
	stopped bool
	fired   bool
}

// NewQuietTimer returns a timer that calls end after bound, unless left says by then that there is
// still time.
func NewQuietTimer(bound time.Duration, left func() time.Duration, end func()) *quietTimer {
	q := &quietTimer{left: left, end: end}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.timer = time.AfterFunc(bound, q.ring)
	return q
}

func (q *quietTimer) ring() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stopped {
		return // the member has said something just now
	}
	if rest := q.left(); rest > 0 {
		q.timer.Reset(rest)
		return
	}
	q.fired = true
	q.end()
}

// Stop ends the watching.
func (q *quietTimer) Stop() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.stopped = true
	q.timer.Stop()
}

// Again begins to watch anew.
func (q *quietTimer) Again(bound time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.fired {
		q.stopped = false
		q.timer.Reset(bound)
	}
}

// struck reports whether end was called.
func (q *quietTimer) struck() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.fired
}

// QuietLeft returns a function for a quietTimer: how much longer a request, large or
// not, may be without a sign of life, which has a bound.
func (p *Pool) QuietLeft(asked uint64, large bool, bound time.Duration) func() time.Duration {
	return func() time.Duration {
		if !large {
			return 0
		}
		return bound - p.sinceMoved(asked)
	}
}

// CallWithin is call for a request that may take so long without a sign of life.
func (p *Pool) CallWithin(ctx context.Context, bound time.Duration, m ring.Member, req mux.Request) (mux.Reply, error) {
	large := answersInBulk(req.Op) || TravelsAsBulk(len(req.Body)+len(req.Tail))
	return p.Within(ctx, bound, m.Incarnation, large, p.Calling(m, req))
}

// Within waits for an answer of a member, which may take so long without a sign of life. large says that it, or the request, is.
func (p *Pool) Within(ctx context.Context, bound time.Duration, incarnation uint64, large bool, answer Answer) (mux.Reply, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	quiet := NewQuietTimer(bound, p.QuietLeft(incarnation, large, bound), cancel)
	defer quiet.Stop()
	return answer(ctx, nil)
}

// Brief returns a context that ends after a bound, unless told hears that an answer is large
// or that it waits for a load. The caller bounds the time of these.
func Brief(ctx context.Context, bound time.Duration) (within context.Context, told func(mux.Reply), end func()) {
	within, cancel := context.WithCancel(ctx)
	quiet := NewQuietTimer(bound, func() time.Duration { return 0 }, cancel)
	told = func(r mux.Reply) {
		if r.Code == protocol.ProgressBulk || r.Code == protocol.ProgressLoading {
			quiet.Stop()
		}
	}
	return within, told, func() {
		quiet.Stop()
		cancel()
	}
}

// WhileMoving returns a context that ends after most, or when what moved returns has
// been the same for the time idle.
func WhileMoving(ctx context.Context, idle, most time.Duration, moved func() int64) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, most)
	last := moved()
	quiet := NewQuietTimer(idle, func() time.Duration {
		now := moved()
		if now == last {
			return 0
		}
		last = now
		return idle
	}, cancel)
	return ctx, func() {
		quiet.Stop()
		cancel()
	}
}
