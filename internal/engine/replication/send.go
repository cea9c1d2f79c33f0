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

// A writeCall is an OpWrite request from this node to a remote owner.
type writeCall struct {
	owner  ring.Member
	ns     *store.Namespace
	writes []*Write
	req    mux.Request
	large  bool
	start  time.Time

	// timeout limits how long the owner may be idle, and also determines the
	// deadline for executing the writes. The owner does not count as idle while
	// it is receiving large writes. The timeout no longer applies once the
	// owner has sent a progress reply.
	timeout time.Duration
}

// size returns the size of the request in bytes.
func (s *writeCall) size() int { return len(s.req.Body) + len(s.req.Tail) }

// attempt sends writes to one owner and waits until the owner responds, fails,
// or can no longer execute them. It returns the writes that must be retried.
func (wr *Writer) attempt(
	ctx context.Context, ns *store.Namespace, owner ring.Member, writes []*Write,
) (retry []*Write) {
	if key, ok := wr.laneOf(ctx, ns, owner, writes); ok {
		view, wasHealthy := wr.local.View.Load(), wr.peers.Healthy(owner)
		leave, err := wr.lanes.enter(ctx, key)
		if err != nil {
			Fail(writes, err)
			return nil
		}
		defer leave()
		if wr.local.View.Load() != view || (wasHealthy && !wr.peers.Healthy(owner)) {
			return writes // Another owner may have become the better choice during the wait.
		}
	}
	size := sizeOf(writes)
	s := writeCall{
		owner:   owner,
		ns:      ns,
		writes:  writes,
		large:   peer.IsBulk(size),
		timeout: wr.local.Timeouts.Attempt,
	}
	if s.large {
		done, err := wr.peers.AcquireLargeWrite(ctx, owner, size)
		if err != nil {
			Fail(writes, err)
			return nil
		}
		defer done()
	}
	if deadline, ok := ctx.Deadline(); ok {
		s.timeout = min(s.timeout, time.Until(deadline))
	}
	s.req, s.start = newWriteRequest(ns, writes, wr.peers.DeadlineOn(owner, s.timeout)), time.Now()
	ctx, end := wr.local.Trace(ctx, tracing.Span{
		Op:    "write",
		Cache: ns.Name,
		Peer:  owner.Name,
		Key:   writes[0].Key,
		Keys:  len(writes),
	})
	reply, rest := wr.peers.Try(ctx, owner, s.req, min(s.timeout, peer.InlineTimeout))
	if rest == nil {
		end(nil)
		return wr.handleWriteReply(owner, writes, reply)
	}
	retry, err := wr.awaitAttempt(ctx, s, rest)
	end(err)
	return retry
}

// newWriteRequest encodes an OpWrite request. The until parameter is the
// request's deadline. The value of the last write is referenced rather than
// copied, unless the write has Borrowed set.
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

// awaitAttempt continues a call that did not complete on the fast path, and
// resends the request after connection errors. It returns the writes that must
// be retried and the error of the last request.
func (wr *Writer) awaitAttempt(
	ctx context.Context, s writeCall, response peer.Response,
) (retry []*Write, err error) {
	owner, writes, timeout, op := s.owner, s.writes, s.timeout, s.writes[0].OpID
	callCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	remaining := timeout - time.Since(s.start)
	// The owner may execute the writes until their deadline, so this wait runs in real
	// time and never ends on silence. A large request extends it while it is in transit.
	idleTimer := task.NewIdleTimer(remaining, func() time.Duration {
		if !mayExtend(s.size()) {
			return 0
		}
		return timeout - wr.peers.SinceTransfer(owner)
	}, cancel)
	defer idleTimer.Stop()
	// validUntil is the elapsed clock time after which the owner will no longer
	// execute the writes.
	var validUntil atomic.Int64
	validUntil.Store(int64(wr.local.Clock.Elapsed() + remaining))
	var gotProgress atomic.Bool
	onProgress := func(r mux.Reply) {
		if r.Code == protocol.ProgressExpired {
			// The owner requests a later deadline. Grant it, and do not fail
			// over before that deadline.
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
	for backoff := peer.BusyBackoff(); ; {
		reply, err := response(callCtx, peer.Wait{OnProgress: onProgress})
		var call *mux.CallError
		var remote *mux.RemoteError
		switch {
		case err == nil:
			return wr.handleWriteReply(owner, writes, reply), nil
		case wr.local.Ctx.Err() != nil:
			Fail(writes, protocol.ErrClosed)
			return nil, err
		case errors.As(err, &remote) && !remote.Refused() || peer.IsTooLarge(err):
			Fail(writes, peer.PermanentError(owner, err))
			return nil, err
		case errors.As(err, &call) && call.Sent:
			// The owner may have executed the request. Resend it to the same
			// owner, which deduplicates it by operation ID.
			maybeSent = true
		}
		_, alive := wr.local.View.Load().Find(owner.Incarnation)
		// An owner that is gone may have replicated the write to another owner
		// before it failed.
		gone := peer.IsGone(err) || peer.IsPermanent(err) || writes[0].NeedsPrimary() && !alive
		// Fail over if the owner is gone or the request was never sent. A
		// conditional write can go only to the primary, so it reconnects
		// instead while the primary is alive.
		canFailOver := gone || !maybeSent && remote == nil && !writes[0].NeedsPrimary()
		if canFailOver && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
			for _, w := range writes {
				if w.NeedsPrimary() && maybeSent {
					w.Err = fmt.Errorf("%w: primary %s died during the write; the outcome is unknown",
						protocol.ErrUnavailable, owner)
					continue
				}
				w.Retry = w.Retry || maybeSent
				w.markFailed(owner, err)
				retry = append(retry, w)
			}
			return retry, err
		}
		if callCtx.Err() != nil {
			for _, w := range writes {
				if w.NeedsPrimary() {
					w.Err = fmt.Errorf("%w: primary %s is unresponsive", protocol.ErrUnavailable, owner)
					continue
				}
				w.Retry = w.Retry || maybeSent
				w.markFailed(owner, fmt.Errorf("%w for %v", errUnresponsive, timeout))
				retry = append(retry, w)
			}
			return retry, err
		}
		if gotProgress.Swap(false) {
			// The connection failed after a progress reply, so restart the idle
			// timer.
			idleTimer.Reset(timeout)
		}
		backoff.Sleep(callCtx)
		// If the owner has left the view, wait only until the writes' deadline.
		// Check the view after the backoff, because the owner may be removed
		// during it. The removal aborts only the dials in progress, and the
		// next dial could block for seconds.
		if _, alive := wr.local.View.Load().Find(owner.Incarnation); !alive {
			if rest := time.Duration(validUntil.Load()) - wr.local.Clock.Elapsed(); rest > 0 {
				idleTimer.Reset(rest)
			} else {
				cancel()
			}
		}
		response = wr.peers.DeferredCall(owner, s.repeatedRequest(maybeSent))
	}
}

// repeatedRequest returns the request for another attempt on the same owner. It marks an
// increment that may have been executed, because a primary that has forgotten the
// operation would otherwise count it twice.
func (s *writeCall) repeatedRequest(maybeSent bool) mux.Request {
	if w := s.writes[0]; w.Increment && maybeSent { // An increment is never part of a batch.
		w.Retry = true
		_, _, until, _ := protocol.ReadWrites(s.req.Body)
		return newWriteRequest(s.ns, s.writes, until)
	}
	return s.req
}

func hasFailed(w *Write) bool { return w.Err != nil }

// handleWriteReply sets the results of writes from the owner's reply, and
// returns the writes that must be retried.
func (wr *Writer) handleWriteReply(owner ring.Member, writes []*Write, reply mux.Reply) (retry []*Write) {
	outcomes, err := protocol.ReadOutcomes(reply.Code, reply.Body, len(writes))
	if err != nil {
		Fail(writes, peer.PermanentError(owner, err))
		return nil
	}
	for i, w := range writes {
		w.needsBackoff = false
		lateCount := w.lateCount
		w.lateCount = 0
		w.version, w.Err = outcomes[i].Version, outcomes[i].Err
		if w.Increment {
			w.Count = CountOf(outcomes[i].Counter, wr.local.Clock.Elapsed())
		}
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
			// Retry immediately the first time that the write arrives late. The
			// likely cause is a deadline that did not account for the owner's
			// clock offset, and that offset is now known.
			w.needsBackoff = lateCount > 0
		case protocol.OutcomeViewMismatch:
			w.needsBackoff = true
			retry = append(retry, w)
		}
	}
	return retry
}
