package read

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// fetchStripes is over how many locks the fetches are spread.
const fetchStripes = 64

// fetches lets the callers of this process share requests to owners. Of each key at most one
// request is under way; the callers that come meanwhile share the next one, which is sent after
// that. No caller joins a request that was sent before it came: the request may have been
// answered before a write that the caller knows of. Only the failure of a load is shared by the
// callers that came while it ran.
type coalescer struct {
	rd      *Reader
	stripes [fetchStripes]fetchStripe
}

type fetchStripe struct {
	mu    sync.Mutex
	byKey map[fetchKey]inFlight // guarded by mu; the keys with a request under way
	_     [48]byte              // to a cache line
}

// underWay is what there is of a request under way.
type inFlight struct {
	next    *sharedFetch // the next one, which other callers wait for; nil: none does
	loading bool         // a member said that it loads
}

type fetchKey struct {
	flightKey
	load bool
}

// A fetch is a request that several callers share, and which is yet to be
// sent.
type sharedFetch struct {
	run  func(ctx context.Context) Result
	done chan struct{}

	result Result // constant after done

	prevLoading   chan struct{}      // closed when the one before waits for a load
	prevSucceeded bool               // guarded by fetchStripe.mu; that one ended well
	waiters       int                // guarded by fetchStripe.mu
	callers       []context.Context  // guarded by fetchStripe.mu, until it is sent; of all that joined
	ctx           context.Context    // constant; of the first caller, without its end
	cancel        context.CancelFunc // guarded by fetchStripe.mu; nil until it is sent
}

func newCoalescer(rd *Reader) *coalescer {
	fs := &coalescer{rd: rd}
	for i := range fs.stripes {
		fs.stripes[i].byKey = make(map[fetchKey]inFlight)
	}
	return fs
}

func (fs *coalescer) stripe(shard int) *fetchStripe { return &fs.stripes[shard%fetchStripes] }

// enter reports whether no request for the key, which is of a shard, is under
// way: the caller then makes one and calls leave.
func (fs *coalescer) tryStart(shard int, key fetchKey) bool {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, busy := s.byKey[key]; busy {
		return false
	}
	s.byKey[key] = inFlight{}
	return true
}

// leave ends a request, and sends the next one if the callers that came meanwhile still wait for
// it. If the request ended with a load that failed, they share that: they came while it ran, and
// no write can have made it outdated. A load that was shed is not shared, because it
// failed for the deadline of another caller.
func (fs *coalescer) finish(shard int, key fetchKey, r Result) {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.byKey[key].next
	if f != nil && errors.Is(r.Err, protocol.ErrLoad) && !errors.Is(r.Err, protocol.ErrLoadQueued) {
		delete(s.byKey, key)
		f.result = r
		close(f.done)
		return
	}
	if f != nil {
		f.prevSucceeded = r.Err == nil
	}
	fs.startNextLocked(s, shard, key)
}

// loads notes that the request under way for a key waits for a load: the callers that wait for
// its end wait for that load as well.
func (fs *coalescer) markLoading(shard int, key fetchKey) {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	u, busy := s.byKey[key]
	if !busy || u.loading {
		return
	}
	u.loading = true
	s.byKey[key] = u
	if u.next != nil {
		close(u.next.prevLoading)
	}
}

func (fs *coalescer) startNextLocked(s *fetchStripe, shard int, key fetchKey) {
	f := s.byKey[key].next
	if f == nil || !f.hasLiveWaiter() {
		delete(s.byKey, key)
		return
	}
	s.byKey[key], f.callers = inFlight{}, nil
	var ctx context.Context
	ctx, f.cancel = context.WithCancel(f.ctx)
	if !fs.rd.local.Go(func(nodeCtx context.Context) {
		stop := context.AfterFunc(nodeCtx, f.cancel)
		defer stop()
		f.result = f.run(ctx)
		f.cancel()
		if nodeCtx.Err() != nil {
			f.result = Result{Err: protocol.ErrClosed}
		}
		close(f.done)
		fs.finish(shard, key, f.result)
	}) {
		f.cancel()
		f.result = Result{Err: protocol.ErrClosed}
		close(f.done)
		delete(s.byKey, key)
	}
}

// wanted reports whether a caller with a live context waits for f: callers that leave together
// with the request before must not make a request of their own.
func (f *sharedFetch) hasLiveWaiter() bool {
	return f.waiters > 0 && slices.ContainsFunc(f.callers, func(ctx context.Context) bool { return ctx.Err() == nil })
}

// share returns the result of run, or of another caller's, which begins after
// the request under way has ended. run ends when all its callers have left. They
// wait for a load of that request and for their own for limit, all in all, unless
// the former ended well; 0: no limit.
func (fs *coalescer) joinNext(ctx context.Context, shard int, key fetchKey, limit time.Duration, run func(ctx context.Context) Result) Result {
	s := fs.stripe(shard)
	s.mu.Lock()
	u, busy := s.byKey[key]
	f := u.next
	if f == nil {
		f = &sharedFetch{run: run, done: make(chan struct{}), prevLoading: make(chan struct{}), ctx: context.WithoutCancel(ctx)}
		u.next = f
		s.byKey[key] = u
		if u.loading {
			close(f.prevLoading)
		}
	}
	f.waiters++
	f.callers = append(f.callers, ctx)
	if !busy { // the request under way has just ended
		fs.startNextLocked(s, shard, key)
	}
	s.mu.Unlock()

	prevLoading := f.prevLoading
	if limit == 0 {
		prevLoading = nil
	}
	var timeout <-chan time.Time
	r := Result{}
	for r.Err == nil {
		select {
		case <-f.done:
			return f.result
		case <-ctx.Done():
			r.Err = ctx.Err()
		case <-prevLoading:
			prevLoading = nil
			timer := time.NewTimer(limit + loadGrace)
			defer timer.Stop()
			timeout = timer.C
		case <-timeout:
			timeout = nil
			s.mu.Lock()
			if !f.prevSucceeded {
				r = loadTimedOut(fs.rd.local.Name)
			}
			s.mu.Unlock()
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f.waiters--; f.waiters == 0 && f.cancel != nil {
		f.cancel()
	}
	return r
}
