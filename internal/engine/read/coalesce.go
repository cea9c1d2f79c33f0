package read

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// fetchStripes is the number of independently locked parts (stripes) into which
// a coalescer's state is split.
const fetchStripes = 64

// A coalescer merges concurrent remote reads of the same key. At most one
// request per key is in flight. Callers that arrive in the meantime share the
// next request, which is sent when the current request finishes.
//
// Unlike in singleflight, a caller never joins a request that has already been
// sent, because the response could predate a write that the caller has
// observed. The one exception is a failed load, whose error is also returned to
// the callers that arrived while it ran.
type coalescer struct {
	rd      *Reader
	stripes [fetchStripes]fetchStripe
}

type fetchStripe struct {
	mu sync.Mutex
	// byKey holds the keys that have a request in flight. It is guarded by mu.
	byKey map[fetchKey]inFlight
	_     [48]byte // padding to fill a cache line
}

// inFlight is the state of a key that has a request in flight.
type inFlight struct {
	// next is the request to send after the current request, or nil if no
	// caller is waiting.
	next *sharedFetch
	// loading reports whether the owner is loading the key for the current
	// request.
	loading bool
}

type fetchKey struct {
	flightKey
	load   bool
	intent protocol.Intent
	// nested is set for the reads of loaders. They must not queue behind a request that
	// waits for their own batch.
	nested bool
	near   bool // whether the callers can handle ErrLookAgain
}

// A sharedFetch is a request shared by the callers that arrived while the
// previous request for the key was in flight.
type sharedFetch struct {
	run  func(ctx context.Context) Result
	done chan struct{}

	result Result // read-only once done is closed

	// prevLoading is closed when the previous request starts waiting for a
	// load.
	prevLoading chan struct{}
	// prevSucceeded reports whether the previous request finished without an
	// error. It is guarded by fetchStripe.mu.
	prevSucceeded bool
	// waiters is the number of callers still waiting. It is guarded by
	// fetchStripe.mu.
	waiters int
	// callers holds the context of every caller that has joined, until the
	// request is sent. It is guarded by fetchStripe.mu.
	callers []context.Context
	// ctx carries the values of the first caller's context, but not its
	// deadline or cancellation. It is immutable.
	ctx context.Context
	// cancel cancels the request, and is nil until the request is sent. It is
	// guarded by fetchStripe.mu.
	cancel context.CancelFunc
}

func newCoalescer(rd *Reader) *coalescer {
	fs := &coalescer{rd: rd}
	for i := range fs.stripes {
		fs.stripes[i].byKey = make(map[fetchKey]inFlight)
	}
	return fs
}

func (fs *coalescer) stripe(shard int) *fetchStripe { return &fs.stripes[shard%fetchStripes] }

// tryStart marks key as having a request in flight. It returns false if there
// already is such a request. If it returns true, the caller must send the
// request and then call finish.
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

// finish marks the request in flight for key as complete, and sends the next
// request if any caller is still waiting for it.
//
// If r is a load error, no further request is sent and the waiting callers
// receive that error. This is safe because they arrived while the load ran, and
// a write cannot make an error stale. ErrLoadQueued is an exception and is not
// shared, because it means that the load was dropped to meet another caller's
// deadline. If r has been kept in this process, the callers get ErrLookAgain.
func (fs *coalescer) finish(shard int, key fetchKey, r Result) {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.byKey[key].next
	if key.near && r.Kept {
		r = Result{Err: ErrLookAgain}
	}
	if f != nil && (r.Err == ErrLookAgain ||
		errors.Is(r.Err, protocol.ErrLoad) && !errors.Is(r.Err, protocol.ErrLoadQueued)) {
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

// markLoading records that the request in flight for key is waiting for a load.
// From then on, the time that queued callers wait counts toward their
// LoadTimeout.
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

// hasLiveWaiter reports whether any caller waiting for f has a context that is
// not done. Callers may have been cancelled together with the previous request
// without having returned yet. This check avoids sending a request for them.
func (f *sharedFetch) hasLiveWaiter() bool {
	return f.waiters > 0 &&
		slices.ContainsFunc(f.callers, func(ctx context.Context) bool { return ctx.Err() == nil })
}

// joinNext waits for the next request for key and returns its result. The next
// request starts once the request in flight has finished, and uses the run
// function passed by the first caller that joined. It is cancelled when all of
// its callers have returned.
//
// If the request in flight waits for a load and does not succeed, limit bounds
// the total wait for both requests. A limit of 0 means no bound.
func (fs *coalescer) joinNext(
	ctx context.Context,
	shard int,
	key fetchKey,
	limit time.Duration,
	run func(ctx context.Context) Result,
) Result {
	s := fs.stripe(shard)
	s.mu.Lock()
	u, busy := s.byKey[key]
	f := u.next
	if f == nil {
		f = &sharedFetch{
			run:         run,
			done:        make(chan struct{}),
			prevLoading: make(chan struct{}),
			ctx:         context.WithoutCancel(ctx),
		}
		u.next = f
		s.byKey[key] = u
		if u.loading {
			close(f.prevLoading)
		}
	}
	f.waiters++
	f.callers = append(f.callers, ctx)
	// The previous request finished after the caller's tryStart, so send this
	// request now.
	if !busy {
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
