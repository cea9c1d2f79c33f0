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
func (l *Caches) stopped(ctx context.Context, began time.Duration) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case l.Life.Err() != nil:
		return protocol.ErrClosed
	case l.Group.IsCut():
		return fmt.Errorf("%w: %s is cut off from the majority of the cluster, or that is gone (Node.Group)", protocol.ErrUnavailable, l.Self())
	case l.Clock.Elapsed()-began > l.Patience:
		return errImpatient
	}
	return nil
}

var errImpatient = fmt.Errorf("%w: no owner answers", protocol.ErrUnavailable)

// A Got is what there is of a key.
type Got struct {
	protocol.LinearEntry
	Found  bool // there is a value
	Own    bool // this member held it
	Loaded bool // this call had it loaded
}

// Get returns what the cluster holds of a key, or else what the loader makes, unless that is nil. The value is shared
// with others.
func (l *Caches) Get(ctx context.Context, n protocol.Name, loader Loader) (got Got, err error) {
	number := shardOf(n)
	q := protocol.Find{Name: n}
	if loader != nil {
		q.Load = newID()
	}
	if p := l.plan.Load(); p != nil {
		q.Generation = p.Generation
		if held, ok := l.read(&l.shards[number], &q); ok {
			return Got{held.out(l.Clock.Elapsed()), held.IsValue(), true, false}, nil
		}
	}
	restarts := 0
	err = l.ask(ctx, number, true, func(p *plan, to ring.Member, first bool) (protocol.Answer, error) {
		q.Generation, q.Epoch, q.First = p.Generation, p.number(), first
		if other, _ := l.owner(p, number, first, to.Incarnation); !first && other.Incarnation != to.Incarnation {
			return l.findAtEither(ctx, to, other, &q)
		}
		return l.findAt(ctx, to, &q)
	}, func(a *protocol.Answer) error {
		switch a.Kind {
		case protocol.AnswerLoad:
			got.LinearEntry, err = l.load(ctx, n, a.Cell.Op, loader, restarts < load.MaxRestarts)
			if err == errInvalidated {
				restarts++
				q.Load = newID()
				return errAgain
			}
			got.Found, got.Loaded = err == nil && got.IsValue(), true
			return err
		case protocol.AnswerCell:
			got.LinearEntry, got.Found = a.Cell, a.Cell.IsValue()
		case protocol.AnswerLoading:
			q.Waits = a.Cell.Op
			return errAgain
		case protocol.AnswerFailed:
			return a.Err
		}
		return nil
	})
	if loader != nil && errors.Is(err, protocol.ErrNotFound) {
		return Got{Loaded: got.Loaded}, nil
	}
	return got, err
}

// Change has the primary of a key decide a write, and returns the key's new version.
// A write whose outcome remains unknown never overtakes a later write of this node;
// see package fence.
func (l *Caches) Change(ctx context.Context, q *protocol.Change) (v protocol.LinearVersion, err error) {
	if q.Op == 0 {
		q.Op = newID()
	}
	if q.Load != 0 { // any write invalidates a load, so its value cannot overtake one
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
		abort := protocol.Change{LinearEntry: protocol.LinearEntry{Name: q.Name, Op: q.Op}, Failed: errAborted}
		l.abandoned.Add(&fence.Abandoned{Cache: q.Cache, Keys: []string{q.Key}, TTL: operationTime, Abort: func(ctx context.Context) error {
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
func (l *Caches) submit(ctx context.Context, q *protocol.Change) (v protocol.LinearVersion, state requestState, err error) {
	var first uint64 // the epoch of the first attempt
	err = l.ask(ctx, shardOf(q.Name), false, func(p *plan, to ring.Member, _ bool) (protocol.Answer, error) {
		first, state = cmp.Or(first, p.number()), unanswered
		q.Epoch, q.Again = p.number(), first != p.number()
		if to.Incarnation == l.Incarnation {
			return l.change(ctx, new(*q)), nil // a copy, because the attempt may outlive this call
		}
		return l.sendChange(ctx, p, to, q)
	}, func(a *protocol.Answer) error {
		v, state = a.Cell.Stamp, answered
		return a.Err
	})
	return v, state, err
}

// ask asks owners of a shard until one has an answer: the primary first if only that can answer, and else once
// another one could not.
func (l *Caches) ask(ctx context.Context, number int, all bool, to func(p *plan, m ring.Member, first bool) (protocol.Answer, error), heed func(*protocol.Answer) error) error {
	var last error
	var failed uint64 // the member that has just not answered; 0: none
	first, pause := !all, againTime
	for began := l.Clock.Elapsed(); ; {
		changed := l.Group.Changed()
		if err := l.stopped(ctx, began); err == errImpatient {
			return fmt.Errorf("%w: %w", err, last)
		} else if err != nil {
			return err
		}
		p := l.plan.Load()
		m, ok := l.owner(p, number, first, failed)
		if !ok {
			last = errNoOwner
			wait(ctx, changed, callTime)
			continue
		}
		a, err := to(p, m, first)
		switch {
		case err != nil || a.Kind == protocol.AnswerElsewhere:
			if last = err; err == nil {
				last = errElsewhere
			}
			if a.Epoch > p.number() {
				l.Group.Renew()
			}
			if !first && failed == 0 { // another one may answer
				failed = m.Incarnation
				continue
			}
			failed, first = 0, !all
			pause = wait(ctx, changed, pause)
		case a.Kind == protocol.AnswerFirst:
			first = true
		case a.Kind == protocol.AnswerWorks: // and the primary goes on, whether or not the caller waits
			last = errWorks
		default:
			if err := heed(&a); err != errAgain {
				return err
			}
			began, first = l.Clock.Elapsed(), true // for a load, of which only the primary knows
		}
	}
}

// errAgain says that an answer is none yet.
var errAgain = errors.New("peercache: ask again")

var (
	errNoOwner   = errors.New("none is known yet, or the members have no Config.Consensus")
	errElsewhere = errors.New("members do not agree yet who it is")
	errWorks     = errors.New("a write has yet to reach all owners, and may have been applied")
)

// owner returns the member to ask about a shard. It is not the member but, unless only the primary is left. This process
// has looked at what it holds already, so it asks itself only as the primary, which knows what other owners do not.
func (l *Caches) owner(p *plan, number int, first bool, but uint64) (m ring.Member, ok bool) {
	if p == nil {
		return m, false
	}
	t := p.present().view.Current
	owners := t.Owners(number)
	if len(owners) == 0 {
		return m, false
	}
	primary := t.Member(int(owners[0]))
	if first || primary.Incarnation == l.Incarnation && but != l.Incarnation {
		return primary, true
	}
	for i, from := 0, rand.N(len(owners)); i < len(owners); i++ {
		if m = t.Member(int(owners[(from+i)%len(owners)])); m.Incarnation != l.Incarnation && m.Incarnation != but && l.Healthy(m) {
			return m, true
		}
	}
	return primary, true
}

// findAt asks a member for a key.
func (l *Caches) findAt(ctx context.Context, m ring.Member, q *protocol.Find) (protocol.Answer, error) {
	if m.Incarnation == l.Incarnation {
		return l.find(ctx, q), nil
	}
	return l.answerOf(ctx, m, protocol.OpFind, q.Append(nil))
}

// findAtEither asks a member for a key, and another one as well when that takes longer than usual. The first answer that
// is enough counts: both members look at their leases after the question has come.
func (l *Caches) findAtEither(ctx context.Context, m, other ring.Member, q *protocol.Find) (protocol.Answer, error) {
	if m.Incarnation == l.Incarnation {
		return l.findAt(ctx, m, q)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var second atomic.Pointer[protocol.Answer]
	asked, question, loads := time.Now(), *q, q.Load != 0 // copies: the caller may go on, and change q
	question.Load = 0                                     // an answer that is not heard must not leave a load to this member
	var look func()
	look = func() {
		if ctx.Err() != nil {
			return
		}
		if later := l.Overdue(m, asked); later > 0 {
			time.AfterFunc(later, look)
			return
		}
		l.Go(func(context.Context) {
			if a, err := l.findAt(ctx, other, &question); err == nil && l.isEnough(&a, m, &question, loads) {
				second.Store(&a)
				cancel()
			}
		})
	}
	timer := time.AfterFunc(l.Overdue(m, asked), look)
	defer timer.Stop()
	a, err := l.findAt(ctx, m, q)
	if earlier := second.Load(); err != nil && earlier != nil {
		return *earlier, nil
	}
	return a, err
}

// isEnough reports whether one member's answer to a question is enough while another member is late. "Only the primary
// can answer" is enough when the late one is not the primary: the caller asks that next. loads: the caller has a loader.
func (l *Caches) isEnough(a *protocol.Answer, late ring.Member, q *protocol.Find, loads bool) bool {
	switch a.Kind {
	case protocol.AnswerCell:
		return true
	case protocol.AnswerElsewhere:
		return a.Epoch > q.Epoch
	case protocol.AnswerAbsent:
		if !loads {
			return true
		}
		a.Kind = protocol.AnswerFirst // the caller asks the primary next, which decides what process loads the key
	case protocol.AnswerFirst:
	default:
		return false
	}
	p := l.plan.Load()
	return p != nil && !p.isPrimary(late.Incarnation, shardOf(q.Name))
}

func (l *Caches) answerOf(ctx context.Context, to ring.Member, op uint8, body []byte) (a protocol.Answer, err error) {
	reply, err := l.call(ctx, to, op, body)
	if err != nil {
		return a, err
	}
	return protocol.ReadAnswer(reply.Body)
}

// errLarge is what others hear of a value that some members cannot take at all: a caller that waits for it makes it again.
var errLarge = fmt.Errorf("%w: what was loaded is too large to be sent", protocol.ErrUnavailable)

var (
	errInvalidated = fmt.Errorf("%w: load invalidated by a write", protocol.ErrUnavailable)
	errNotStarted  = fmt.Errorf("%w: load dropped before it started", protocol.ErrUnavailable)
)

// load runs the load that the primary has assigned to this call, and has its value
// stored unless the key has been written meanwhile. A load that has started
// continues after the caller has left. If cancellable is set, a write of the key
// cancels the load, and the error is errInvalidated.
func (l *Caches) load(ctx context.Context, n protocol.Name, id uint64, loader Loader, cancellable bool) (c protocol.LinearEntry, err error) {
	ended := make(chan struct{})
	var made protocol.LinearEntry
	var failed error
	if !l.Go(func(life context.Context) {
		defer close(ended)
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(life, cancel)()
		loading, invalidate := context.WithCancelCause(ctx)
		defer invalidate(nil)
		keepalive := time.AfterFunc(callTime, func() {
			l.keepLoadAlive(ctx, n, id, func() {
				if cancellable {
					invalidate(errInvalidated)
				}
			})
		})
		defer keepalive.Stop()
		made, failed = loader(loading)
		if failed != nil && context.Cause(loading) == errInvalidated {
			failed = errInvalidated
		}
		made.Name, made.Op = n, id
		made.Flags |= protocol.FlagEvictable
		// After ErrUnavailable, the primary assigns the load to another waiter.
		q := &protocol.Change{LinearEntry: made, Load: id, Failed: failed}
		switch {
		case errors.Is(failed, protocol.ErrLoadQueued), failed == context.Canceled, failed == context.DeadlineExceeded:
			q.Failed = errNotStarted
		case made.Flags&protocol.FlagPassing != 0 && len(made.Value) > protocol.DefaultMaxValueBytes:
			q.Value, q.Failed = nil, errLarge
		}
		if v, err := l.Change(ctx, q); err == nil {
			made.Stamp = v
		}
	}) {
		return c, protocol.ErrClosed
	}
	select {
	case <-ended:
		return made, failed
	case <-ctx.Done():
		return c, ctx.Err()
	}
}

// keepLoadAlive periodically tells the primary of a key that a load is still
// running, until ctx ends. It calls invalidated if the key has been written since.
func (l *Caches) keepLoadAlive(ctx context.Context, n protocol.Name, id uint64, invalidated func()) {
	l.Go(func(context.Context) {
		for ctx.Err() == nil {
			if p := l.plan.Load(); p != nil {
				if m, ok := p.primary(shardOf(n)); ok {
					a, err := l.findAt(ctx, m, &protocol.Find{Name: n, Epoch: p.number(), First: true, Load: id, Loads: true})
					if err == nil && a.Kind == protocol.AnswerAbsent {
						invalidated()
					}
				}
			}
			task.Sleep(ctx, callTime)
		}
	})
}

// newID returns a number for an operation or a load.
func newID() uint64 { return rand.Uint64() | 1 }
