package combine

import (
	"cmp"
	"context"
	"errors"
	"slices"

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

func (q *Queues) await(k queueKey, c *call) error {
	q.enqueue(k, c)
	select {
	case <-c.done:
		return c.err
	case <-c.ctx.Done():
		return q.leave(c)
	}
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
