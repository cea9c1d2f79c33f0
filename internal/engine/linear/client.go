package linear

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// What callers of this process ask for.

// A Loader makes the value of a key that has none, as a cell without name and stamp. It is called in a goroutine of its
// own.
type Loader func(ctx context.Context) (protocol.LinearEntry, error)

// stopped returns why a caller that began to ask at a time has to give up. Nil: it has not.
func (l *Caches) checkRetry(ctx context.Context, start time.Duration) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case l.Ctx.Err() != nil:
		return protocol.ErrClosed
	case l.Group.QuorumLost():
		return fmt.Errorf("%w: %s is cut off from the majority of the cluster, or that is gone (Node.Group)", protocol.ErrUnavailable, l.Self())
	case l.Clock.Elapsed()-start > l.Timeout:
		return errTimeout
	}
	return nil
}

var errTimeout = fmt.Errorf("%w: no owner answers", protocol.ErrUnavailable)

// A Got is what there is of a key.
type GetResult struct {
	protocol.LinearEntry
	Found  bool // there is a value
	Local  bool // this member held it
	Loaded bool // this call had it loaded
}

// Get returns what the cluster holds of a key, or else what the loader makes, unless that is nil. The value is shared
// with others.
func (l *Caches) Get(ctx context.Context, n protocol.CacheKey, loader Loader) (got GetResult, err error) {
	shardID := shardOf(n)
	q := protocol.LinearGet{CacheKey: n}
	if loader != nil {
		q.LoadID = newID()
	}
	if p := l.placement.Load(); p != nil {
		q.Generation = p.Generation
		if stored, ok := l.readLocal(&l.shards[shardID], &q); ok {
			return GetResult{stored.toWire(l.Clock.Elapsed()), stored.IsValue(), true, false}, nil
		}
	}
	restarts := 0
	err = l.callOwners(ctx, shardID, true, func(p *placement, to ring.Member, primaryOnly bool) (protocol.Response, error) {
		q.Generation, q.Epoch, q.PrimaryOnly = p.Generation, p.epochNumber(), primaryOnly
		if other, _ := l.pickOwner(p, shardID, primaryOnly, to.Incarnation); !primaryOnly && other.Incarnation != to.Incarnation {
			return l.findHedged(ctx, to, other, &q)
		}
		return l.findAt(ctx, to, &q)
	}, func(a *protocol.Response) error {
		switch a.Kind {
		case protocol.ResponseLoad:
			got.LinearEntry, err = l.runLoad(ctx, n, a.Entry.OpID, loader, restarts < load.MaxRestarts)
			if err == errInvalidated {
				restarts++
				q.LoadID = newID()
				return errRetry
			}
			got.Found, got.Loaded = err == nil && got.IsValue(), true
			return err
		case protocol.ResponseEntry:
			got.LinearEntry, got.Found = a.Entry, a.Entry.IsValue()
		case protocol.ResponseLoading:
			q.AwaitedLoad = a.Entry.OpID
			return errRetry
		case protocol.ResponseFailed:
			return a.Err
		}
		return nil
	})
	if loader != nil && errors.Is(err, protocol.ErrNotFound) {
		return GetResult{Loaded: got.Loaded}, nil
	}
	return got, err
}

// Change has the primary of a key decide a write, and returns the key's new version.
// A write whose outcome remains unknown never overtakes a later write of this node;
// see package fence.
func (l *Caches) Change(ctx context.Context, q *protocol.LinearWrite) (v protocol.LinearVersion, err error) {
	if q.OpID == 0 {
		q.OpID = newID()
	}
	if q.LoadID != 0 { // any write invalidates a load, so its value cannot overtake one
		v, _, err = l.submit(ctx, q)
		return v, err
	}
	if err := l.abandoned.BeforeWrite(ctx, q.Cache, q.Key); err != nil {
		return v, err
	}
	v, state, err := l.submit(ctx, q)
	if state == unanswered {
		// All attempts of an operation get the outcome of the first to arrive, so an
		// attempt that fails by itself aborts the operation.
		abort := protocol.LinearWrite{LinearEntry: protocol.LinearEntry{CacheKey: q.CacheKey, OpID: q.OpID}, LoadErr: errAborted}
		l.abandoned.Add(&fence.Abandoned{Cache: q.Cache, Keys: []string{q.Key}, TTL: operationTTL, Abort: func(ctx context.Context) error {
			_, state, err := l.submit(ctx, new(abort))
			if state == answered {
				return nil
			}
			return err
		}})
	}
	return v, err
}

var errAborted = fmt.Errorf("%w: the write was aborted by its sender", protocol.ErrUnavailable)

// A requestState says how far a Change has got.
type requestState uint8

const (
	unsent     requestState = iota
	unanswered              // it may still take effect
	answered
)

// submit sends a Change to the primary until a primary has decided it.
func (l *Caches) submit(ctx context.Context, q *protocol.LinearWrite) (v protocol.LinearVersion, state requestState, err error) {
	var firstEpoch uint64 // the epoch of the first attempt
	err = l.callOwners(ctx, shardOf(q.CacheKey), false, func(p *placement, to ring.Member, _ bool) (protocol.Response, error) {
		firstEpoch, state = cmp.Or(firstEpoch, p.epochNumber()), unanswered
		q.Epoch, q.Retry = p.epochNumber(), firstEpoch != p.epochNumber()
		if to.Incarnation == l.Incarnation {
			return l.change(ctx, new(*q)), nil // a copy, because the attempt may outlive this call
		}
		return l.sendChange(ctx, p, to, q)
	}, func(a *protocol.Response) error {
		v, state = a.Entry.Stamp, answered
		return a.Err
	})
	return v, state, err
}

// ask asks owners of a shard until one has an answer: the primary first if only that can answer, and else once
// another one could not.
func (l *Caches) callOwners(ctx context.Context, shardID int, anyOwner bool, send func(p *placement, m ring.Member, primaryOnly bool) (protocol.Response, error), handle func(*protocol.Response) error) error {
	var lastErr error
	var failed uint64 // the member that has just not answered; 0: none
	primaryOnly, backoff := !anyOwner, minBackoff
	for start := l.Clock.Elapsed(); ; {
		changed := l.Group.Changed()
		if err := l.checkRetry(ctx, start); err == errTimeout {
			return fmt.Errorf("%w: %w", err, lastErr)
		} else if err != nil {
			return err
		}
		p := l.placement.Load()
		m, ok := l.pickOwner(p, shardID, primaryOnly, failed)
		if !ok {
			lastErr = errNoOwner
			waitBackoff(ctx, changed, callTimeout)
			continue
		}
		a, err := send(p, m, primaryOnly)
		switch {
		case err != nil || a.Kind == protocol.ResponseNotOwner:
			if lastErr = err; err == nil {
				lastErr = errWrongOwner
			}
			if a.Epoch > p.epochNumber() {
				l.Group.Renew()
			}
			if !primaryOnly && failed == 0 { // another one may answer
				failed = m.Incarnation
				continue
			}
			failed, primaryOnly = 0, !anyOwner
			backoff = waitBackoff(ctx, changed, backoff)
		case a.Kind == protocol.ResponseNeedPrimary:
			primaryOnly = true
		case a.Kind == protocol.ResponseRetry: // and the primary goes on, whether or not the caller waits
			lastErr = errInProgress
		default:
			if err := handle(&a); err != errRetry {
				return err
			}
			start, primaryOnly = l.Clock.Elapsed(), true // for a load, of which only the primary knows
		}
	}
}

// errAgain says that an answer is none yet.
var errRetry = errors.New("peercache: ask again")

var (
	errNoOwner    = errors.New("none is known yet, or the members have no Config.Consensus")
	errWrongOwner = errors.New("members do not agree yet who it is")
	errInProgress = errors.New("a write has yet to reach all owners, and may have been applied")
)

// owner returns the member to ask about a shard. It is not the member but, unless only the primary is left. This process
// has looked at what it holds already, so it asks itself only as the primary, which knows what other owners do not.
func (l *Caches) pickOwner(p *placement, shardID int, primaryOnly bool, exclude uint64) (m ring.Member, ok bool) {
	if p == nil {
		return m, false
	}
	t := p.current().view.Current
	owners := t.Owners(shardID)
	if len(owners) == 0 {
		return m, false
	}
	primary := t.Member(int(owners[0]))
	if primaryOnly || primary.Incarnation == l.Incarnation && exclude != l.Incarnation {
		return primary, true
	}
	for i, from := 0, rand.N(len(owners)); i < len(owners); i++ {
		if m = t.Member(int(owners[(from+i)%len(owners)])); m.Incarnation != l.Incarnation && m.Incarnation != exclude && l.Healthy(m) {
			return m, true
		}
	}
	return primary, true
}

// findAt asks a member for a key.
func (l *Caches) findAt(ctx context.Context, m ring.Member, q *protocol.LinearGet) (protocol.Response, error) {
	if m.Incarnation == l.Incarnation {
		return l.find(ctx, q), nil
	}
	return l.callForResponse(ctx, m, protocol.OpLinearGet, q.Append(nil))
}

// findAtEither asks a member for a key, and another one as well when that takes longer than usual. The first answer that
// is enough counts: both members look at their leases after the question has come.
func (l *Caches) findHedged(ctx context.Context, m, other ring.Member, q *protocol.LinearGet) (protocol.Response, error) {
	if m.Incarnation == l.Incarnation {
		return l.findAt(ctx, m, q)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var hedgeResp atomic.Pointer[protocol.Response]
	sentAt, hedgeReq, hasLoader := time.Now(), *q, q.LoadID != 0 // copies: the caller may go on, and change q
	hedgeReq.LoadID = 0                                          // an answer that is not heard must not leave a load to this member
	var hedge func()
	hedge = func() {
		if ctx.Err() != nil {
			return
		}
		if delay := l.HedgeDelay(m, sentAt); delay > 0 {
			time.AfterFunc(delay, hedge)
			return
		}
		l.Go(func(context.Context) {
			if a, err := l.findAt(ctx, other, &hedgeReq); err == nil && l.acceptHedged(&a, m, &hedgeReq, hasLoader) {
				hedgeResp.Store(&a)
				cancel()
			}
		})
	}
	timer := time.AfterFunc(l.HedgeDelay(m, sentAt), hedge)
	defer timer.Stop()
	a, err := l.findAt(ctx, m, q)
	if resp := hedgeResp.Load(); err != nil && resp != nil {
		return *resp, nil
	}
	return a, err
}

// isEnough reports whether one member's answer to a question is enough while another member is late. "Only the primary
// can answer" is enough when the late one is not the primary: the caller asks that next. loads: the caller has a loader.
func (l *Caches) acceptHedged(a *protocol.Response, slow ring.Member, q *protocol.LinearGet, hasLoader bool) bool {
	switch a.Kind {
	case protocol.ResponseEntry:
		return true
	case protocol.ResponseNotOwner:
		return a.Epoch > q.Epoch
	case protocol.ResponseAbsent:
		if !hasLoader {
			return true
		}
		a.Kind = protocol.ResponseNeedPrimary // the caller asks the primary next, which decides what process loads the key
	case protocol.ResponseNeedPrimary:
	default:
		return false
	}
	p := l.placement.Load()
	return p != nil && !p.isPrimary(slow.Incarnation, shardOf(q.CacheKey))
}

func (l *Caches) callForResponse(ctx context.Context, to ring.Member, op uint8, body []byte) (a protocol.Response, err error) {
	reply, err := l.call(ctx, to, op, body)
	if err != nil {
		return a, err
	}
	return protocol.ReadResponse(reply.Body)
}

// errLarge is what others hear of a value that some members cannot take at all: a caller that waits for it makes it again.
var errValueTooLarge = fmt.Errorf("%w: what was loaded is too large to be sent", protocol.ErrUnavailable)

var (
	errInvalidated = fmt.Errorf("%w: load invalidated by a write", protocol.ErrUnavailable)
	errNotStarted  = fmt.Errorf("%w: load dropped before it started", protocol.ErrUnavailable)
)

// load runs the load that the primary has assigned to this call, and has its value
// stored unless the key has been written meanwhile. A load that has started
// continues after the caller has left. If cancellable is set, a write of the key
// cancels the load, and the error is errInvalidated.
func (l *Caches) runLoad(ctx context.Context, n protocol.CacheKey, id uint64, loader Loader, cancellable bool) (e protocol.LinearEntry, err error) {
	done := make(chan struct{})
	var loaded protocol.LinearEntry
	var loadErr error
	if !l.Go(func(nodeCtx context.Context) {
		defer close(done)
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(nodeCtx, cancel)()
		loadCtx, invalidate := context.WithCancelCause(ctx)
		defer invalidate(nil)
		keepalive := time.AfterFunc(callTimeout, func() {
			l.keepLoadAlive(ctx, n, id, func() {
				if cancellable {
					invalidate(errInvalidated)
				}
			})
		})
		defer keepalive.Stop()
		loaded, loadErr = loader(loadCtx)
		if loadErr != nil && context.Cause(loadCtx) == errInvalidated {
			loadErr = errInvalidated
		}
		loaded.CacheKey, loaded.OpID = n, id
		loaded.Flags |= protocol.FlagEvictable
		// After ErrUnavailable, the primary assigns the load to another waiter.
		q := &protocol.LinearWrite{LinearEntry: loaded, LoadID: id, LoadErr: loadErr}
		switch {
		case errors.Is(loadErr, protocol.ErrLoadQueued), loadErr == context.Canceled, loadErr == context.DeadlineExceeded:
			q.LoadErr = errNotStarted
		case loaded.Flags&protocol.FlagTransient != 0 && len(loaded.Value) > protocol.DefaultMaxValueBytes:
			q.Value, q.LoadErr = nil, errValueTooLarge
		}
		if v, err := l.Change(ctx, q); err == nil {
			loaded.Stamp = v
		}
	}) {
		return e, protocol.ErrClosed
	}
	select {
	case <-done:
		return loaded, loadErr
	case <-ctx.Done():
		return e, ctx.Err()
	}
}

// keepLoadAlive periodically tells the primary of a key that a load is still
// running, until ctx ends. It calls invalidated if the key has been written since.
func (l *Caches) keepLoadAlive(ctx context.Context, n protocol.CacheKey, id uint64, invalidated func()) {
	l.Go(func(context.Context) {
		for ctx.Err() == nil {
			if p := l.placement.Load(); p != nil {
				if m, ok := p.primary(shardOf(n)); ok {
					a, err := l.findAt(ctx, m, &protocol.LinearGet{CacheKey: n, Epoch: p.epochNumber(), PrimaryOnly: true, LoadID: id, Keepalive: true})
					if err == nil && a.Kind == protocol.ResponseAbsent {
						invalidated()
					}
				}
			}
			task.Sleep(ctx, callTimeout)
		}
	})
}

// newID returns a number for an operation or a load.
func newID() uint64 { return rand.Uint64() | 1 }
