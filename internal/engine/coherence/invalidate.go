package coherence

import (
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/lease"
)

// inlineTimeout is how long send waits in [peer.Pool.Try] before it continues
// to wait with the batch's deadline.
const inlineTimeout = 20 * time.Millisecond

// Invalidate starts invalidating the near copies of a key that has changed in
// the local store. It does not block, and may be called with a lock of the
// store held.
func (l *Leases) Invalidate(cache, key string) { l.directory.Invalidate(cache, key) }

// InvalidateCache is like Invalidate for all keys of a cache.
func (l *Leases) InvalidateCache(cache string) { l.directory.InvalidateCache(cache) }

// sendQueue starts a goroutine that sends the batches in a holder's queue,
// beginning with b. Invalidations that are queued while a request is in flight
// share the next request.
func (l *Leases) sendQueue(b *lease.Batch) {
	l.local.Go(func(ctx context.Context) {
		task.GrowStack()
		for b != nil {
			sent := l.local.Clock.Elapsed()
			outcome, err := l.send(ctx, b, l.directory.Take(b))
			if err != nil {
				return
			}
			if outcome == lease.Confirmed {
				l.checkDelay(b.To, sent)
			}
			b = l.directory.Finish(b, outcome)
		}
	})
}

// checkDelay records that a holder has just confirmed a request that was sent at the
// given time, and suspends the holder if it keeps stalling. It does not block.
func (l *Leases) checkDelay(holder ring.Member, sent time.Duration) {
	id, confirmed := holder.Incarnation, l.local.Clock.Elapsed()
	usualDelay := func() (slowest time.Duration) {
		for _, m := range l.peers.Members() {
			if m.Incarnation != id {
				slowest = max(slowest, l.peers.Latency(m.Incarnation))
			}
		}
		return slowest
	}
	if !l.stalls.Confirmed(id, confirmed-sent, confirmed, usualDelay) {
		return
	}
	l.local.Go(func(ctx context.Context) {
		_, err := l.peers.Call(ctx, holder, mux.Request{Op: protocol.OpPing}, peer.Wait{Limit: lease.Duration})
		now := l.local.Clock.Elapsed()
		if err == nil && l.stalls.Probed(id, confirmed-sent, now-confirmed, now) && l.directory.Suspend(id) {
			l.OnSlow(holder)
		}
	})
}

// sendDirect starts a goroutine that sends a batch that is not in a queue.
func (l *Leases) sendDirect(b *lease.Batch) {
	l.local.Go(func(ctx context.Context) {
		if outcome, err := l.send(ctx, b, b.Seal()); err == nil {
			b.Finish(outcome)
		}
	})
}

// send sends the invalidations of a batch, and retries until the member has
// confirmed them or the batch has timed out. It returns an error only if ctx is
// done first.
func (l *Leases) send(ctx context.Context, b *lease.Batch, list []protocol.Invalidation) (lease.Outcome, error) {
	req := mux.Request{Op: protocol.OpInvalidate, Body: protocol.EncodeInvalidations(list)}
	reply, response := l.peers.Try(ctx, b.To, req, inlineTimeout)
	var err error
	for {
		if response != nil {
			attempt, cancel := context.WithTimeout(ctx, b.Deadline-l.local.Clock.Elapsed())
			reply, err = response(attempt, peer.Wait{})
			cancel()
		}
		// The node's clock decides when the lease has run out, not the timer of
		// the attempt.
		remaining := b.Deadline - l.local.Clock.Elapsed()
		switch {
		case err == nil && reply.Code == protocol.ReplyOK:
			return lease.Confirmed, nil
		case peer.IsGone(err):
			return lease.Gone, nil
		case ctx.Err() != nil:
			return 0, ctx.Err()
		case remaining <= 0:
			l.local.Log.Debug("invalidation timed out", "peer", b.To.String(), "err", err)
			return lease.TimedOut, nil
		}
		task.Sleep(ctx, min(retryDelay, remaining))
		response = l.peers.DeferredCall(b.To, req)
	}
}

// maxFastBody is the size of the largest request that InvalidateFast handles. A
// larger request would delay the requests behind it on the connection.
const maxFastBody = 8 << 10

// InvalidateFast is the non-blocking fast path of ServeInvalidate. It declines
// large requests, and requests that empty a whole near cache.
func (l *Leases) InvalidateFast(req *mux.Request) (reply mux.Reply, answered bool) {
	if len(req.Body) > maxFastBody {
		return reply, false
	}
	list, err := protocol.ReadInvalidations(req.Body)
	if err != nil || slices.ContainsFunc(list, func(inv protocol.Invalidation) bool { return inv.All }) {
		return reply, false
	}
	l.dropCopies(list)
	return reply, true
}

// ServeInvalidate handles OpInvalidate. Its reply confirms that this node no
// longer serves the listed copies.
func (l *Leases) ServeInvalidate(req mux.Request) mux.Reply {
	list, err := protocol.ReadInvalidations(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	l.dropCopies(list)
	return mux.Reply{}
}

// dropCopies removes keys from the near caches. It also prevents reads that are
// in flight from adding their results.
func (l *Leases) dropCopies(list []protocol.Invalidation) {
	for _, inv := range list {
		ns := l.store.LookupNamespace([]byte(inv.Cache))
		if ns == nil {
			continue
		}
		reg := ns.Registration.Load()
		if reg == nil {
			continue
		}
		ns.Count.NearInvalidations.Add(1)
		if inv.All {
			reg.InvalidateAll()
		} else {
			reg.Invalidate(inv.Key)
		}
	}
}
