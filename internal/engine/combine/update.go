package combine

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/engine/turn"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// maxSharedWork limits the time that a round waits for one callback, and the time after
// which it starts no further callback.
const maxSharedWork = 20 * time.Millisecond

// A Step computes an unconditional write from the current entry of a key. A Touch must
// include the value, for the next Step. If a Step fails, the key stays unchanged.
type Step func(old *read.Result) (*replication.Write, error)

// An input is the entry that a round passes to a Step.
type input struct {
	read.Result
	committed bool // false if the entry is the result of an earlier Step in the round
}

// A change is the result of a Step.
type change struct {
	write *replication.Write
	err   error
	work  time.Duration // duration of the Step
}

func (step Step) run(old *read.Result) change {
	start := time.Now()
	w, err := step(old)
	return change{w, err, time.Since(start)}
}

// Update applies step to a key atomically. step runs on the calling goroutine, possibly
// several times, and only its last result counts. Its input may be the uncommitted result
// of another call, and then has no version.
func (q *Queues) Update(ctx context.Context, cache Cache, key string, step Step) error {
	if err := cmp.Or(ctx.Err(), q.Fence.BeforeWrite(ctx, cache.Name(), key)); err != nil {
		return err
	}
	c := &call{ctx: ctx, input: make(chan input), output: make(chan change, 1), done: make(chan struct{})}
	q.enqueue(queueKey{cache, key, update}, c)
	var old input
	var last change
	for {
		select {
		case old = <-c.input:
			last = step.run(&old.Result)
			c.output <- last
		case <-ctx.Done():
			return q.leave(c)
		case <-c.done:
			if c.err != errAlone {
				return c.err
			}
			if !old.committed {
				last = change{}
			}
			return updateAlone(ctx, cache, key, step, old.Result, last)
		}
	}
}

// UpdateAlone is like Update, but shares no request. step sees only committed entries,
// and its last write receives the new version.
func (q *Queues) UpdateAlone(ctx context.Context, cache Cache, key string, step Step) error {
	if err := q.Fence.BeforeWrite(ctx, cache.Name(), key); err != nil {
		return err
	}
	return updateAlone(ctx, cache, key, step, read.Result{}, change{})
}

// updateAlone runs the compare-and-swap loop of one call. Unless next is zero, it is the
// result of step for old, and is tried first.
func updateAlone(ctx context.Context, cache Cache, key string, step Step, old read.Result, next change) error {
	for loop := new(turn.Loop); ; next = (change{}) {
		var readTime time.Duration
		start := time.Now()
		if next.write == nil && next.err == nil {
			old = cache.Read(ctx, key)
			if old.Err != nil {
				return old.Err
			}
			readTime = time.Since(start)
			next = step.run(&old)
		}
		if next.err != nil {
			return next.err
		}
		w := conditional(next.write.Write, &old)
		cache.Write(loop.Attempt(ctx, readTime, next.work), w)
		if !errors.Is(w.Err, protocol.ErrConflict) {
			next.write.SetResult(w.Version(), w.Err)
			return w.Err
		}
	}
}

// conditional returns a write that executes w only if the key's entry is still old.
func conditional(w protocol.Write, old *read.Result) *replication.Write {
	w.Cond = true
	w.Base = version.Version{}
	if old.Found {
		w.Base = old.Entry.Version()
	}
	if w.Touch {
		w.Value = nil
	}
	return replication.NewWrite(w)
}

// runUpdates runs the compare-and-swap loop of a round.
func (q *Queues) runUpdates(r *round) {
	for loop := new(turn.Loop); ; {
		start := time.Now()
		old := r.cache.Read(r.ctx, r.key)
		if old.Err != nil {
			q.finish(old.Err, r.calls...)
			return
		}
		readTime := time.Since(start)
		merged, errs := q.runSteps(r, old)
		if len(r.calls) == 0 {
			return
		}
		w := conditional(merged, &old)
		w.Shared = len(r.calls) - 1
		r.cache.Write(loop.Attempt(r.ctx, readTime, time.Since(start)-readTime), w)
		switch {
		case errors.Is(w.Err, protocol.ErrConflict):
			continue
		case TookEffect(w.Err):
			for i, c := range r.calls {
				q.finish(cmp.Or(errs[i], w.Err), c)
			}
		case len(r.calls) > 1 && (errors.Is(w.Err, protocol.ErrFull) || errors.Is(w.Err, protocol.ErrTooLarge)):
			q.finish(errAlone, r.calls...) // The values of some calls may fit.
		default:
			q.finish(w.Err, r.calls...)
		}
		return
	}
}

// runSteps passes the entry from each call of r to the next, and returns their combined
// write. It keeps only the calls in r whose results depend on that write, and returns the
// errors of their steps.
func (q *Queues) runSteps(r *round, old read.Result) (merged protocol.Write, errs []error) {
	calls := r.calls
	start := time.Now()
	current := input{old, true}
	r.calls = nil
	for i, c := range calls {
		if time.Since(start) > maxSharedWork {
			q.requeue(r, calls[i:])
			break
		}
		next := c.step(current)
		if next.err == errAlone || (next.err != nil && current.committed) {
			q.finish(next.err, c)
			continue
		}
		r.calls = append(r.calls, c)
		errs = append(errs, next.err)
		if next.err != nil {
			continue
		}
		w := next.write.Write
		if !current.committed {
			w.Touch = w.Touch && merged.Touch
			if w.KeepTTL {
				w.TTL = merged.TTL
				w.Expiry = merged.Expiry
				w.KeepTTL = merged.KeepTTL
				w.Extensions = protocol.InheritWallExpiry(w.Extensions, merged.Extensions)
			}
		}
		merged = w
		current = input{
			Found: w.Flags&protocol.FlagTombstone == 0,
			Entry: protocol.Entry{CodecID: w.CodecID, Value: w.Value, Meta: &protocol.Metadata{Tags: w.Tags}},
		}
	}
	return merged, errs
}

// step has the caller of c run its Step. The result is errAlone if the caller has left, or
// is too slow for other calls to wait for.
func (c *call) step(in input) change {
	select {
	case c.input <- in:
	case <-c.ctx.Done():
		return change{err: errAlone}
	}
	timer := time.NewTimer(maxSharedWork)
	defer timer.Stop()
	select {
	case next := <-c.output:
		if c.ctx.Err() == nil || next.err != nil {
			return next
		}
	case <-timer.C:
	}
	return change{err: errAlone}
}

// requeue returns calls from r to the front of their queue.
func (q *Queues) requeue(r *round, calls []*call) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, c := range calls {
		c.round = nil
		if !c.left {
			r.dropWaiterLocked()
		}
	}
	q.waiting[r.queueKey] = slices.Concat(calls, q.waiting[r.queueKey])
}
