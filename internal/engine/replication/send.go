package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// A sending is a request that lets another owner stamp writes.
type writeCall struct {
	owner  ring.Member
	ns     *store.Namespace
	writes []*Write
	req    mux.Request
	large  bool
	start  time.Time

	// budget bounds the silence of the owner, and when it may apply the writes; once it said that it is at it, it is waited
	// for. It is not silent while large writes arrive there.
	timeout time.Duration
}

// attempt asks one owner to stamp writes until it answered, or provably has
// not and will not.
func (wr *Writer) attempt(ctx context.Context, ns *store.Namespace, owner ring.Member, writes []*Write) (retry []*Write) {
	size := sizeOf(writes)
	s := writeCall{owner: owner, ns: ns, writes: writes, large: peer.IsBulk(size), timeout: wr.local.Timeouts.Attempt}
	if s.large {
		done, err := wr.peers.AcquireLargeWrite(ctx, owner, size)
		if err != nil {
			fail(writes, err)
			return nil
		}
		defer done()
	}
	if deadline, ok := ctx.Deadline(); ok {
		s.timeout = min(s.timeout, time.Until(deadline))
	}
	s.req, s.start = newWriteRequest(ns, writes, wr.peers.DeadlineOn(owner, s.timeout)), time.Now()
	ctx, end := wr.local.Trace(ctx, tracing.Span{Op: "write", Cache: ns.Name, Peer: owner.Name, Key: writes[0].Key, Keys: len(writes)})
	reply, rest := wr.peers.Try(ctx, owner, s.req, min(s.timeout, InlineTimeout))
	if rest == nil {
		end(nil)
		return wr.handleWriteReply(owner, writes, reply)
	}
	retry, err := wr.awaitAttempt(ctx, &s, rest)
	end(err)
	return retry
}

// requestOf returns the request that lets an owner stamp writes until a time. Its last value stays where it lies, if it may.
func newWriteRequest(ns *store.Namespace, writes []*Write, until uint64) mux.Request {
	size, last := 64+sizeOf(writes), writes[len(writes)-1]
	if !last.Borrowed {
		size -= len(last.Value)
	}
	b := protocol.AppendWrites(wire.AllocUninitialized(size), ns.Name, until, len(writes))
	for _, w := range writes[:len(writes)-1] {
		b = w.Append(b)
	}
	if last.Borrowed {
		return mux.Request{Op: protocol.OpWrite, Body: last.Append(b)}
	}
	return mux.Request{Op: protocol.OpWrite, Body: last.AppendHead(b), Tail: last.Value}
}

// persist goes on with an attempt that was not answered at once. err is that of its last request.
func (wr *Writer) awaitAttempt(ctx context.Context, s *writeCall, response peer.Response) (retry []*Write, err error) {
	owner, writes, timeout, op := s.owner, s.writes, s.timeout, s.writes[0].OpID
	callCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	remaining := timeout - time.Since(s.start)
	idleTimer := peer.NewIdleTimer(remaining, wr.peers.IdleRemaining(owner.Incarnation, s.large, timeout), cancel)
	defer idleTimer.Stop()
	var validUntil atomic.Int64 // clock.Elapsed when the owner may apply them no more
	validUntil.Store(int64(wr.local.Clock.Elapsed() + remaining))
	var gotProgress atomic.Bool
	onProgress := func(r mux.Reply) {
		if r.Code == protocol.ProgressExpired {
			// No other owner is asked before the time that it is given now.
			wr.local.HLC.ObserveReading(r.Fields.Clock)
			until := wr.peers.DeadlineOn(owner, timeout)
			validUntil.Store(int64(wr.local.Clock.Elapsed() + timeout))
			idleTimer.Reset(timeout)
			wr.local.Go(func(context.Context) { wr.extendDeadline(callCtx, owner, op, until) })
			return
		}
		gotProgress.Store(true)
		idleTimer.Stop()
	}
	maybeSent := false
	defer func() {
		if maybeSent && !peer.IsGone(err) && (len(retry) > 0 || slices.ContainsFunc(writes, hasFailed)) {
			wr.abandonWrites(owner, s.ns, writes, time.Duration(validUntil.Load())-wr.local.Clock.Elapsed())
		}
	}()
	for backoff := peer.MinBusyBackoff; ; backoff = min(2*backoff, peer.MaxBusyBackoff) {
		reply, err := response(callCtx, onProgress)
		var call *mux.CallError
		var remote *mux.RemoteError
		switch {
		case err == nil:
			return wr.handleWriteReply(owner, writes, reply), nil
		case wr.local.Ctx.Err() != nil:
			fail(writes, protocol.ErrClosed)
			return nil, err
		case errors.As(err, &remote) && !remote.Refused() || peer.IsTooLarge(err):
			fail(writes, peer.PermanentError(owner, err))
			return nil, err
		case errors.As(err, &call) && call.Sent:
			// It may have been read. Only the owner can tell: it is asked
			// again, and knows the operation by its id.
			maybeSent = true
		}
		_, alive := wr.local.View.Load().Find(owner.Incarnation)
		gone := peer.IsGone(err) || peer.IsPermanent(err) || writes[0].Cond && !alive // another owner may know the operation
		// Only the first owner decides a conditional write: there is no other
		// to ask, and a connection that failed is made again.
		if (gone || !maybeSent && remote == nil && !writes[0].Cond) && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
			for _, w := range writes {
				if w.Cond && maybeSent {
					w.Err = fmt.Errorf("%w: %s died with the write; whether it was applied is not known", protocol.ErrUnavailable, owner)
					continue
				}
				w.Retry = w.Retry || maybeSent
				w.markFailed(owner, err)
				retry = append(retry, w)
			}
			return retry, err
		}
		if callCtx.Err() != nil {
			if ctx.Err() == nil {
				wr.peers.Suspect(owner)
			}
			for _, w := range writes {
				if w.Cond {
					w.Err = fmt.Errorf("%w: %s is silent", protocol.ErrUnavailable, owner)
					continue
				}
				w.Retry = w.Retry || maybeSent
				w.markFailed(owner, fmt.Errorf("%w for %v", errUnresponsive, timeout))
				retry = append(retry, w)
			}
			return retry, err
		}
		switch {
		case !alive: // the writer waits for it no longer than it may apply them
			idleTimer.Reset(max(time.Duration(validUntil.Load())-wr.local.Clock.Elapsed(), 0))
		case gotProgress.Swap(false):
			idleTimer.Reset(timeout) // what it said before is of no use any more
		}
		task.Sleep(callCtx, backoff)
		response = wr.peers.DeferredCall(owner, s.req)
	}
}

func hasFailed(w *Write) bool { return w.Err != nil }

// takeOutcomes sets what an owner answered.
func (wr *Writer) handleWriteReply(owner ring.Member, writes []*Write, reply mux.Reply) (retry []*Write) {
	outcomes, err := protocol.ReadOutcomes(reply.Code, reply.Body, len(writes))
	if err != nil {
		fail(writes, peer.PermanentError(owner, err))
		return nil
	}
	for i, w := range writes {
		w.needsBackoff = false
		lateCount := w.lateCount
		w.lateCount = 0
		w.version, w.Err = outcomes[i].Version, outcomes[i].Err
		switch outcomes[i].Kind {
		case protocol.OutcomeNotOwner:
			w.markFailed(owner, protocol.ErrNotOwner)
			retry = append(retry, w)
		case protocol.OutcomeExpired:
			retry = append(retry, w)
			if clock := reply.Fields.Clock; !wr.local.AcceptsReading(clock) {
				w.markFailed(owner, wr.local.ClockSkewError(owner, clock))
				continue
			}
			w.lateCount = lateCount + 1
			w.needsBackoff = lateCount > 0 // the first time it was because of its clock, which is known now
		case protocol.OutcomeViewMismatch:
			w.needsBackoff = true
			retry = append(retry, w)
		}
	}
	return retry
}
