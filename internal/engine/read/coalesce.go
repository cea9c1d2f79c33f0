package read

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/local"
)

// fetchStripes is the number of independently locked parts (stripes) into which
// a coalescer's state is split.
const fetchStripes = 64

// maxQueueTime is the time after which callers overtake a request that is waiting for a
// load. That load may be outdated for them, or its result may not be cached. They would
// then wait for two loads in a row.
const maxQueueTime = 50 * time.Millisecond

// queueTime returns how long a caller with the given timeout waits behind a request
// that is waiting for a load. A timeout of 0 means none.
func queueTime(timeout time.Duration) time.Duration {
	return protocol.Earlier(maxQueueTime, timeout/20)
}

// mayOvertake reports whether callers may overtake a request that is waiting for a load.
// While a source hangs, their requests must leave room for the reads of cached keys.
func (rd *Reader) mayOvertake(shard int) bool {
	return rd.peers.HasSpareCalls(rd.local.View.Load().Primary(shard))
}

// A coalescer merges concurrent remote reads of the same key. Callers that arrive
// while a request is in flight share the next request. That request is sent when the
// current request finishes, or after queueTime if the current request waits for a load.
//
// Unlike in singleflight, a caller never joins a request that has already been
// sent, because the response could predate a write that the caller has
// observed. Only the timeout of a load is also returned to the queued callers.
type coalescer struct {
	local       *local.Member
	mayOvertake func(shard int) bool
	stripes     [fetchStripes]fetchStripe
}

type fetchStripe struct {
	mu sync.Mutex
	// byKey holds the keys that have a request in flight. It is guarded by mu.
	byKey  map[fetchKey]inFlight
	lastID uint64
	_      [40]byte // padding to fill a cache line
}

// inFlight is the state of a key that has a request in flight.
type inFlight struct {
	id uint64 // identifies the current request, which is the latest that has been sent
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

// A fetchFunc sends a request. spent is how long its callers have already waited for a
// load. kept reports whether this process can now answer the read from its own memory.
type fetchFunc func(ctx context.Context, spent time.Duration) (r Result, kept bool)

// A sharedFetch is a request shared by the callers that arrived while the
// previous request for the key was in flight.
type sharedFetch struct {
	run  fetchFunc
	done chan struct{}
	// spent is how long the request has waited before it has overtaken the previous
	// request. It is guarded by fetchStripe.mu until the request is sent.
	spent time.Duration

	result Result // read-only once done is closed

	// prevLoading is closed when the previous request starts waiting for a
	// load.
	prevLoading chan struct{}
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

func newCoalescer(member *local.Member, mayOvertake func(shard int) bool) *coalescer {
	fs := &coalescer{local: member, mayOvertake: mayOvertake}
	for i := range fs.stripes {
		fs.stripes[i].byKey = make(map[fetchKey]inFlight)
	}
	return fs
}

func (fs *coalescer) stripe(shard int) *fetchStripe { return &fs.stripes[shard%fetchStripes] }

// tryStart marks key as having a request in flight. It returns false if there
// already is such a request. If it returns true, the caller must send the
// request and then call finish with the returned ID.
func (fs *coalescer) tryStart(shard int, key fetchKey) (id uint64, ok bool) {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, busy := s.byKey[key]; busy {
		return 0, false
	}
	return s.startLocked(key), true
}

// startLocked records a new current request for key, and returns its ID.
func (s *fetchStripe) startLocked(key fetchKey) uint64 {
	s.lastID++
	s.byKey[key] = inFlight{id: s.lastID}
	return s.lastID
}

// finish marks a request as complete. If it is the current request for key, finish
// sends the next request if any caller is still waiting for it. If the result r has
// been kept in this process, these callers get ErrLookAgain instead. If r is the
// timeout of a load, they get r, so that they do not wait for LoadTimeout twice.
func (fs *coalescer) finish(shard int, key fetchKey, id uint64, r Result, kept bool) {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	current := s.byKey[key]
	if current.id != id {
		return
	}
	if key.near && kept {
		r = Result{Err: ErrLookAgain}
	}
	if current.next != nil && (r.Err == ErrLookAgain || isLoadTimeout(r.Err)) {
		delete(s.byKey, key)
		current.next.result = r
		close(current.next.done)
		return
	}
	fs.startNextLocked(s, shard, key)
}

// isLoadTimeout reports whether err is the timeout of a load. It is false for a load that
// was dropped from the queue to meet another caller's deadline.
func isLoadTimeout(err error) bool {
	return errors.Is(err, protocol.ErrLoad) && errors.Is(err, context.DeadlineExceeded) &&
		!errors.Is(err, protocol.ErrLoadQueued)
}

// markLoading records that the request in flight for key is waiting for a load.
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
	id := s.startLocked(key)
	f.callers = nil
	var ctx context.Context
	ctx, f.cancel = context.WithCancel(f.ctx)
	if !fs.local.Go(func(nodeCtx context.Context) {
		stop := context.AfterFunc(nodeCtx, f.cancel)
		defer stop()
		var kept bool
		f.result, kept = f.run(ctx, f.spent)
		f.cancel()
		if nodeCtx.Err() != nil {
			f.result, kept = Result{Err: protocol.ErrClosed}, false
		}
		close(f.done)
		fs.finish(shard, key, id, f.result, kept)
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
// request uses the run function passed by the first caller that joined. It is
// cancelled when all of its callers have returned.
func (fs *coalescer) joinNext(ctx context.Context, shard int, key fetchKey, run fetchFunc) Result {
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
	var overtake <-chan time.Time
	var loadingSince time.Time
	for ctx.Err() == nil {
		select {
		case <-f.done:
			return f.result
		case <-ctx.Done():
		case <-prevLoading:
			prevLoading, loadingSince = nil, time.Now()
			overtake = time.After(queueTime(timeoutOf(ctx)))
		case <-overtake:
			if !fs.mayOvertake(shard) {
				continue
			}
			s.mu.Lock()
			if s.byKey[key].next == f {
				f.spent = time.Since(loadingSince)
				fs.startNextLocked(s, shard, key)
			}
			s.mu.Unlock()
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	f.waiters--
	if f.waiters == 0 && f.cancel != nil {
		f.cancel()
	}
	return Result{Err: ctx.Err()}
}
