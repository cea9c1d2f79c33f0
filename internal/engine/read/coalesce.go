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
type fetches struct {
	rd      *Reader
	stripes [fetchStripes]fetchStripe
}

type fetchStripe struct {
	mu    sync.Mutex
	byKey map[fetchKey]underWay // guarded by mu; the keys with a request under way
	_     [48]byte              // to a cache line
}

// underWay is what there is of a request under way.
type underWay struct {
	next  *fetch // the next one, which other callers wait for; nil: none does
	loads bool   // a member said that it loads
}

type fetchKey struct {
	flightKey
	load bool
}

// A fetch is a request that several callers share, and which is yet to be
// sent.
type fetch struct {
	run  func(ctx context.Context) Result
	done chan struct{}

	result Result // constant after done

	before  chan struct{}      // closed when the one before waits for a load
	anew    bool               // guarded by fetchStripe.mu; that one ended well
	waiting int                // guarded by fetchStripe.mu
	callers []context.Context  // guarded by fetchStripe.mu, until it is sent; of all that joined
	ctx     context.Context    // constant; of the first caller, without its end
	cancel  context.CancelFunc // guarded by fetchStripe.mu; nil until it is sent
}

func newFetches(rd *Reader) *fetches {
	fs := &fetches{rd: rd}
	for i := range fs.stripes {
		fs.stripes[i].byKey = make(map[fetchKey]underWay)
	}
	return fs
}

func (fs *fetches) stripe(shard int) *fetchStripe { return &fs.stripes[shard%fetchStripes] }

// enter reports whether no request for the key, which is of a shard, is under
// way: the caller then makes one and calls leave.
func (fs *fetches) enter(shard int, key fetchKey) bool {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, busy := s.byKey[key]; busy {
		return false
	}
	s.byKey[key] = underWay{}
	return true
}

// leave ends a request, and sends the next one if the callers that came meanwhile still wait for
// it. If the request ended with a load that failed, they share that: they came while it ran, and
// no write can have made it outdated. A load that was shed is not shared, because it
// failed for the deadline of another caller.
func (fs *fetches) leave(shard int, key fetchKey, r Result) {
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
		f.anew = r.Err == nil
	}
	fs.leaveLocked(s, shard, key)
}

// loads notes that the request under way for a key waits for a load: the callers that wait for
// its end wait for that load as well.
func (fs *fetches) loads(shard int, key fetchKey) {
	s := fs.stripe(shard)
	s.mu.Lock()
	defer s.mu.Unlock()
	u, busy := s.byKey[key]
	if !busy || u.loads {
		return
	}
	u.loads = true
	s.byKey[key] = u
	if u.next != nil {
		close(u.next.before)
	}
}

func (fs *fetches) leaveLocked(s *fetchStripe, shard int, key fetchKey) {
	f := s.byKey[key].next
	if f == nil || !f.wanted() {
		delete(s.byKey, key)
		return
	}
	s.byKey[key], f.callers = underWay{}, nil
	var ctx context.Context
	ctx, f.cancel = context.WithCancel(f.ctx)
	if !fs.rd.local.Go(func(life context.Context) {
		stop := context.AfterFunc(life, f.cancel)
		defer stop()
		f.result = f.run(ctx)
		f.cancel()
		if life.Err() != nil {
			f.result = Result{Err: protocol.ErrClosed}
		}
		close(f.done)
		fs.leave(shard, key, f.result)
	}) {
		f.cancel()
		f.result = Result{Err: protocol.ErrClosed}
		close(f.done)
		delete(s.byKey, key)
	}
}

// wanted reports whether a caller with a live context waits for f: callers that leave together
// with the request before must not make a request of their own.
func (f *fetch) wanted() bool {
	return f.waiting > 0 && slices.ContainsFunc(f.callers, func(ctx context.Context) bool { return ctx.Err() == nil })
}

// share returns the result of run, or of another caller's, which begins after
// the request under way has ended. run ends when all its callers have left. They
// wait for a load of that request and for their own for limit, all in all, unless
// the former ended well; 0: no limit.
func (fs *fetches) share(ctx context.Context, shard int, key fetchKey, limit time.Duration, run func(ctx context.Context) Result) Result {
	s := fs.stripe(shard)
	s.mu.Lock()
	u, busy := s.byKey[key]
	f := u.next
	if f == nil {
		f = &fetch{run: run, done: make(chan struct{}), before: make(chan struct{}), ctx: context.WithoutCancel(ctx)}
		u.next = f
		s.byKey[key] = u
		if u.loads {
			close(f.before)
		}
	}
	f.waiting++
	f.callers = append(f.callers, ctx)
	if !busy { // the request under way has just ended
		fs.leaveLocked(s, shard, key)
	}
	s.mu.Unlock()

	before := f.before
	if limit == 0 {
		before = nil
	}
	var up <-chan time.Time
	r := Result{}
	for r.Err == nil {
		select {
		case <-f.done:
			return f.result
		case <-ctx.Done():
			r.Err = ctx.Err()
		case <-before:
			before = nil
			timer := time.NewTimer(limit + loadSlack)
			defer timer.Stop()
			up = timer.C
		case <-up:
			up = nil
			s.mu.Lock()
			if !f.anew {
				r = loadTimedOut(fs.rd.local.Name)
			}
			s.mu.Unlock()
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f.waiting--; f.waiting == 0 && f.cancel != nil {
		f.cancel()
	}
	return r
}
