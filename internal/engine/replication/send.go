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
		view := wr.local.View.Load()
		wasHealthy := wr.peers.Healthy(owner)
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
	s.req = newWriteRequest(ns, writes, wr.peers.DeadlineOn(owner, s.timeout))
	s.start = time.Now()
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
	if errors.Is(err, context.Canceled) && ctx.Err() != context.Canceled {
		err = context.DeadlineExceeded // The attempt's timer has canceled the request.
	}
	end(err)
	return retry
}

// newWriteRequest encodes an OpWrite request. The until parameter is the
// request's deadline. The value of the last write is referenced rather than
// copied, unless the write has Borrowed set.
func newWriteRequest(ns *store.Namespace, writes []*Write, until uint64) mux.Request {
	size := 64 + sizeOf(writes)
	last := writes[len(writes)-1]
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

// A slowCall is a writeCall that did not complete on the fast path.
type slowCall struct {
	writeCall
	wr   *Writer
	opID uint64 // operation ID of the writes

	// ctx ends when the caller's context does, or when idleTimer fires.
	ctx       context.Context
	cancel    context.CancelFunc
	idleTimer *task.IdleTimer
	// validUntil is the elapsed clock time after which the owner will no longer
	// execute the writes.
	validUntil  atomic.Int64
	gotProgress atomic.Bool // whether a progress reply has stopped idleTimer
	maybeSent   bool        // whether a failed request may have reached the owner
}

// awaitAttempt continues a call that did not complete on the fast path. It returns
// the writes that must be retried and the error of the last request.
func (wr *Writer) awaitAttempt(
	ctx context.Context, s writeCall, response peer.Response,
) (retry []*Write, err error) {
	c := &slowCall{writeCall: s, wr: wr, opID: s.writes[0].OpID}
	ctx, cancel := context.WithCancelCause(ctx)
	c.ctx = ctx
	c.cancel = func() { cancel(context.DeadlineExceeded) } // The owner has run out of time.
	defer c.cancel()
	remaining := c.timeout - time.Since(c.start)
	// The owner may execute the writes until their deadline, so this wait runs in real
	// time and never ends on silence.
	c.idleTimer = task.NewIdleTimer(remaining, c.transferTimeLeft, c.cancel)
	defer c.idleTimer.Stop()
	c.validUntil.Store(int64(wr.local.Clock.Elapsed() + remaining))

	retry, err = c.await(response)
	mayStillExecute := c.maybeSent && !peer.IsGone(err)
	if mayStillExecute && (len(retry) > 0 || slices.ContainsFunc(c.writes, hasFailed)) {
		wr.recordAbandonedWrites(c.owner, c.ns, c.writes, c.validFor())
	}
	return retry, err
}

// await waits for the response, and resends the request after connection errors.
// It returns the same results as awaitAttempt.
func (c *slowCall) await(response peer.Response) (retry []*Write, err error) {
	wr := c.wr
	wait := peer.Wait{OnProgress: c.onProgress}
	backoff := peer.BusyBackoff()
	for {
		reply, err := response(c.ctx, wait)
		if err == nil {
			return wr.handleWriteReply(c.owner, c.writes, reply), nil
		}
		remote, isRemote := errors.AsType[*mux.RemoteError](err)
		ownerFailed := isRemote && !remote.Refused()
		switch {
		case wr.local.Ctx.Err() != nil:
			Fail(c.writes, protocol.ErrClosed)
			return nil, err
		case ownerFailed || peer.IsTooLarge(err):
			Fail(c.writes, peer.PermanentError(c.owner, err))
			return nil, err
		}
		if call, ok := errors.AsType[*mux.CallError](err); ok && call.Sent {
			// The owner may have executed the request. Resend it to the same
			// owner, which deduplicates it by operation ID.
			c.maybeSent = true
		}
		if c.canFailOver(err, isRemote) {
			return c.failOver(err), err
		}
		if c.ctx.Err() == context.Canceled && context.Cause(c.ctx) != context.DeadlineExceeded {
			Fail(c.writes, context.Canceled) // The caller has hung up.
			return nil, err
		}
		if c.ctx.Err() != nil {
			return c.giveUp(), err
		}
		if c.gotProgress.Swap(false) {
			// The connection failed after a progress reply, so restart the idle
			// timer.
			c.idleTimer.Reset(c.timeout)
		}
		backoff.Sleep(c.ctx)
		// Check the view after the backoff, because the owner may be removed
		// during it. The removal aborts only the dials in progress, and the
		// next dial could block for seconds.
		if !c.ownerIsMember() {
			c.endAtDeadline()
		}
		response = wr.peers.DeferredCall(c.owner, c.repeatedRequest(c.maybeSent))
	}
}

// transferTimeLeft returns how much longer to wait because a large request is still
// in transit. It runs on the goroutine of idleTimer.
func (c *slowCall) transferTimeLeft() time.Duration {
	if !mayExtend(c.size()) {
		return 0
	}
	return c.timeout - c.wr.peers.SinceTransfer(c.owner)
}

// onProgress handles a progress reply. It may run concurrently with await.
func (c *slowCall) onProgress(r mux.Reply) {
	if r.Code != protocol.ProgressExpired {
		c.gotProgress.Store(true)
		c.idleTimer.Stop()
		return
	}
	// The owner requests a later deadline. Grant it, and do not fail over before
	// that deadline.
	wr := c.wr
	wr.peers.ObserveReading(c.owner.Incarnation, r.Fields.Clock)
	until := wr.peers.DeadlineOn(c.owner, c.timeout)
	c.validUntil.Store(int64(wr.local.Clock.Elapsed() + c.timeout))
	c.idleTimer.Reset(c.timeout)
	wr.local.Go(func(context.Context) { wr.extendDeadline(c.ctx, c.owner, c.opID, until) })
}

// validFor returns how much longer the owner may execute the writes.
func (c *slowCall) validFor() time.Duration {
	return time.Duration(c.validUntil.Load()) - c.wr.local.Clock.Elapsed()
}

// endAtDeadline makes the call wait only until the deadline of the writes.
func (c *slowCall) endAtDeadline() {
	if rest := c.validFor(); rest > 0 {
		c.idleTimer.Reset(rest)
	} else {
		c.cancel()
	}
}

func (c *slowCall) ownerIsMember() bool {
	_, ok := c.wr.local.View.Load().Find(c.owner.Incarnation)
	return ok
}

// canFailOver reports whether the call should stop trying this owner after a request
// has failed with err. That is the case if the owner is gone or the request was never
// sent. A conditional write can go only to the primary, so it reconnects instead
// while the primary is alive. refused reports whether the owner has refused the request.
func (c *slowCall) canFailOver(err error, refused bool) bool {
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return false
	}
	if peer.IsGone(err) || peer.IsPermanent(err) {
		return true
	}
	if c.writes[0].NeedsPrimary() {
		return !c.ownerIsMember()
	}
	return !c.maybeSent && !refused
}

// failOver returns the writes that may go to another owner after err, and fails the
// other writes. An owner that is gone may have replicated a write before it failed.
func (c *slowCall) failOver(err error) (retry []*Write) {
	for _, w := range c.writes {
		if w.NeedsPrimary() && c.maybeSent {
			w.Err = fmt.Errorf("%w: primary %s died during the write; the outcome is unknown",
				protocol.ErrUnavailable, c.owner)
			continue
		}
		w.Retry = w.Retry || c.maybeSent
		w.markFailed(c.owner, err)
		retry = append(retry, w)
	}
	return retry
}

// giveUp is like failOver, for an owner that has not responded in time.
func (c *slowCall) giveUp() (retry []*Write) {
	for _, w := range c.writes {
		if w.NeedsPrimary() {
			w.Err = fmt.Errorf("%w: primary %s is unresponsive", protocol.ErrUnavailable, c.owner)
			continue
		}
		w.Retry = w.Retry || c.maybeSent
		w.markFailed(c.owner, fmt.Errorf("%w for %v", errUnresponsive, c.timeout))
		retry = append(retry, w)
	}
	return retry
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
		w.onCoordinator.needsBackoff = false
		lateCount := w.onCoordinator.lateCount
		w.onCoordinator.lateCount = 0
		w.version = outcomes[i].Version
		w.Err = outcomes[i].Err
		if w.Increment {
			w.Count = CountOf(outcomes[i].Counter, wr.local.Clock.Elapsed())
		}
		switch outcomes[i].Kind {
		case protocol.OutcomeNotOwner:
			w.markFailed(owner, protocol.ErrNotOwner)
			retry = append(retry, w)
		case protocol.OutcomeExpired:
			retry = append(retry, w)
			if clock := reply.Fields.Clock; !wr.local.HLC.Accepts(clock) {
				w.markFailed(owner, wr.local.ClockSkewError(owner, clock))
				continue
			}
			w.onCoordinator.lateCount = lateCount + 1
			// Retry immediately the first time that the write arrives late. The
			// likely cause is a deadline that did not account for the owner's
			// clock offset, and that offset is now known.
			w.onCoordinator.needsBackoff = lateCount > 0
		case protocol.OutcomeViewMismatch:
			w.onCoordinator.needsBackoff = true
			retry = append(retry, w)
		}
	}
	return retry
}
