package combine

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// Derive executes an increment or a touch. The version and the count in w may be read
// only if TookEffect is true for the returned error.
func (q *Queues) Derive(ctx context.Context, cache Cache, w *replication.Write) error {
	if err := cmp.Or(ctx.Err(), q.Fence.BeforeWrite(ctx, cache.Name(), w.Key)); err != nil {
		return err
	}
	k := queueKey{cache, w.Key, increment}
	if w.Touch {
		k.kind = touch
	} else if w.Delta < 0 {
		k.kind = decrement
	}
	if q.tryBypass(k) {
		defer q.runRounds(k)
	} else if err := q.await(k, &call{ctx: ctx, write: w, done: make(chan struct{})}); err != errAlone {
		return err
	}
	cache.Write(ctx, w)
	return w.Err
}

// await queues c, and returns its result.
func (q *Queues) await(k queueKey, c *call) error {
	limit, hasLimit := queueLimit(c.ctx, k)
	c.hasLimit = hasLimit
	q.enqueue(k, c)
	if hasLimit {
		timer := time.AfterFunc(limit, func() {
			q.local.Go(func(context.Context) { q.runEarlyRound(k, c) })
		})
		defer timer.Stop()
	}
	select {
	case <-c.done:
		return c.err
	case <-c.ctx.Done():
		return q.leave(c)
	}
}

// incrementRoundTrips is the number of round trips that an increment of a busy key can take:
// one to the primary, two waiting for the previous turn, two for its own turn, and one to
// invalidate the near copies.
const incrementRoundTrips = 6

// queueLimit returns how long a call stays queued before it starts an early round, or false
// if it never starts one.
//
// A queued call normally waits for two writes: the running round's write and its own. If an
// increment has time for one write but not for both, it stays queued for at most a quarter of
// that time, which still lets the calls of a busy key share their requests. Other calls have
// no limit:
//
//   - If there is time for both writes, a late round suggests that an owner has failed. Calls
//     that stay queued can succeed after the failover, whereas a request to a frozen primary
//     has an unknown outcome.
//   - If there is no time for one write, the call would leave its round before the end. The
//     process's next writes of the key would then have to wait for that round; see Fence.
//   - A write that the primary does not sum needs a turn of its own, so more requests would
//     lengthen the wait on the primary.
func queueLimit(ctx context.Context, k queueKey) (time.Duration, bool) {
	deadline, ok := ctx.Deadline()
	if !ok || k.kind == touch || !k.cache.SumsIncrements() {
		return 0, false
	}
	timeLeft := time.Until(deadline)
	writeTime := incrementRoundTrips * k.cache.RoundTrip(k.key)
	return timeLeft / 4, writeTime <= timeLeft && timeLeft < 2*writeTime
}

// runEarlyRound runs a round for the queued calls that have a limit, without waiting for the
// queue's running round to end. It does nothing if c is no longer queued.
func (q *Queues) runEarlyRound(k queueKey, c *call) {
	q.mu.Lock()
	if c.left || !slices.Contains(q.waiting[k], c) {
		q.mu.Unlock()
		return
	}
	var early, rest []*call
	for _, queued := range q.waiting[k] {
		if queued.hasLimit && !queued.left && len(early) < protocol.MaxCombined {
			early = append(early, queued)
		} else {
			rest = append(rest, queued)
		}
	}
	q.waiting[k] = rest
	r := newRoundLocked(k, early)
	q.mu.Unlock()
	q.run(r)
}

// runDerived makes one write for the increments or touches of r. The calls are
// concurrent, so any order is valid. The TTL of the first call applies, as if that call
// were the first increment or the last touch.
func (q *Queues) runDerived(r *round) {
	w := replication.NewWrite(r.calls[0].write.Write)
	for _, c := range r.calls[1:] {
		w.Delta += c.write.Delta
		if w.Delta < 0 != (r.kind == decrement) {
			q.finish(errAlone, r.calls...) // The sum has overflowed.
			return
		}
	}
	w.Shared = len(r.calls) - 1
	r.cache.Write(r.ctx, w)
	if errors.Is(w.Err, protocol.ErrOverflow) {
		q.finish(errAlone, r.calls...) // Some of the calls may still fit.
		return
	}
	for i, c := range slices.Backward(r.calls) {
		c.write.SetResult(w.Version().Before(len(r.calls)-1-i), w.Err)
		c.write.Count = w.Count
		w.Count.Value -= c.write.Delta
	}
	q.finish(w.Err, r.calls...)
}
