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
type sending struct {
	owner  ring.Member
	space  *store.Namespace
	writes []*Write
	req    mux.Request
	large  bool
	began  time.Time

	// budget bounds the silence of the owner, and when it may apply the writes; once it said that it is at it, it is waited
	// for. It is not silent while large writes arrive there.
	budget time.Duration
}

// attempt asks one owner to stamp writes until it answered, or provably has
// not and will not.
func (wr *Writer) attempt(ctx context.Context, ns *store.Namespace, owner ring.Member, writes []*Write) (again []*Write) {
	size := sizeOf(writes)
	s := sending{owner: owner, space: ns, writes: writes, large: peer.TravelsAsBulk(size), budget: wr.local.Times.Attempt}
	if s.large {
		done, err := wr.peers.Turn(ctx, owner, size)
		if err != nil {
			fail(writes, err)
			return nil
		}
		defer done()
	}
	if deadline, ok := ctx.Deadline(); ok {
		s.budget = min(s.budget, time.Until(deadline))
	}
	s.req, s.began = requestOf(ns, writes, wr.peers.UntilAt(owner, s.budget)), time.Now()
	ctx, end := wr.local.Trace(ctx, tracing.Span{Op: "write", Cache: ns.Name, Peer: owner.Name, Key: writes[0].Key, Keys: len(writes)})
	reply, rest := wr.peers.Try(ctx, owner, s.req, min(s.budget, Patience))
	if rest == nil {
		end(nil)
		return wr.takeOutcomes(owner, writes, reply)
	}
	again, err := wr.persist(ctx, &s, rest)
	end(err)
	return again
}

// requestOf returns the request that lets an owner stamp writes until a time. Its last value stays where it lies, if it may.
func requestOf(ns *store.Namespace, writes []*Write, until uint64) mux.Request {
	size, last := 64+sizeOf(writes), writes[len(writes)-1]
	if !last.Borrowed {
		size -= len(last.Value)
	}
	b := protocol.AppendWrites(wire.Room(size), ns.Name, until, len(writes))
	for _, w := range writes[:len(writes)-1] {
		b = w.Append(b)
	}
	if last.Borrowed {
		return mux.Request{Op: protocol.OpWrite, Body: last.Append(b)}
	}
	return mux.Request{Op: protocol.OpWrite, Body: last.AppendHead(b), Tail: last.Value}
}

// persist goes on with an attempt that was not answered at once. err is that of its last request.
func (wr *Writer) persist(ctx context.Context, s *sending, answer peer.Answer) (again []*Write, err error) {
	owner, writes, budget, op := s.owner, s.writes, s.budget, s.writes[0].Op
	ended, cancel := context.WithCancel(ctx)
	defer cancel()
	left := budget - time.Since(s.began)
	silent := peer.NewQuietTimer(left, wr.peers.QuietLeft(owner.Incarnation, s.large, budget), cancel)
	defer silent.Stop()
	var given atomic.Int64 // clock.Elapsed when the owner may apply them no more
	given.Store(int64(wr.local.Clock.Elapsed() + left))
	var heard atomic.Bool
	told := func(r mux.Reply) {
		if r.Code == protocol.ProgressLate {
			// No other owner is asked before the time that it is given now.
			wr.local.HLC.ObserveReading(r.Fields.Clock)
			until := wr.peers.UntilAt(owner, budget)
			given.Store(int64(wr.local.Clock.Elapsed() + budget))
			silent.Again(budget)
			wr.local.Go(func(context.Context) { wr.renew(ended, owner, op, until) })
			return
		}
		heard.Store(true)
		silent.Stop()
	}
	maybeSent := false
	defer func() {
		if maybeSent && !peer.IsGone(err) && (len(again) > 0 || slices.ContainsFunc(writes, hasFailed)) {
			wr.abandonWrites(owner, s.space, writes, time.Duration(given.Load())-wr.local.Clock.Elapsed())
		}
	}()
	for pause := peer.BusyPause; ; pause = min(2*pause, peer.MaxBusyPause) {
		reply, err := answer(ended, told)
		var call *mux.CallError
		var remote *mux.RemoteError
		switch {
		case err == nil:
			return wr.takeOutcomes(owner, writes, reply), nil
		case wr.local.Life.Err() != nil:
			fail(writes, protocol.ErrClosed)
			return nil, err
		case errors.As(err, &remote) && !remote.Refused() || peer.IsTooLarge(err):
			fail(writes, peer.FinalError(owner, err))
			return nil, err
		case errors.As(err, &call) && call.Sent:
			// It may have been read. Only the owner can tell: it is asked
			// again, and knows the operation by its id.
			maybeSent = true
		}
		_, living := wr.local.View.Load().Find(owner.Incarnation)
		gone := peer.IsGone(err) || peer.IsFinal(err) || writes[0].Cond && !living // another owner may know the operation
		// Only the first owner decides a conditional write: there is no other
		// to ask, and a connection that failed is made again.
		if (gone || !maybeSent && remote == nil && !writes[0].Cond) && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
			for _, w := range writes {
				if w.Cond && maybeSent {
					w.Err = fmt.Errorf("%w: %s died with the write; whether it was applied is not known", protocol.ErrUnavailable, owner)
					continue
				}
				w.Again = w.Again || maybeSent
				w.avoid(owner, err)
				again = append(again, w)
			}
			return again, err
		}
		if ended.Err() != nil {
			if ctx.Err() == nil {
				wr.peers.Suspect(owner)
			}
			for _, w := range writes {
				if w.Cond {
					w.Err = fmt.Errorf("%w: %s is silent", protocol.ErrUnavailable, owner)
					continue
				}
				w.Again = w.Again || maybeSent
				w.avoid(owner, fmt.Errorf("%w for %v", errSilent, budget))
				again = append(again, w)
			}
			return again, err
		}
		switch {
		case !living: // the writer waits for it no longer than it may apply them
			silent.Again(max(time.Duration(given.Load())-wr.local.Clock.Elapsed(), 0))
		case heard.Swap(false):
			silent.Again(budget) // what it said before is of no use any more
		}
		task.Sleep(ended, pause)
		answer = wr.peers.Calling(owner, s.req)
	}
}

func hasFailed(w *Write) bool { return w.Err != nil }

// takeOutcomes sets what an owner answered.
func (wr *Writer) takeOutcomes(owner ring.Member, writes []*Write, reply mux.Reply) (again []*Write) {
	outcomes, err := protocol.ReadOutcomes(reply.Code, reply.Body, len(writes))
	if err != nil {
		fail(writes, peer.FinalError(owner, err))
		return nil
	}
	for i, w := range writes {
		w.early = false
		lates := w.lates
		w.lates = 0
		w.version, w.Err = outcomes[i].Version, outcomes[i].Err
		switch outcomes[i].Kind {
		case protocol.OutcomeElsewhere:
			w.avoid(owner, protocol.ErrElsewhere)
			again = append(again, w)
		case protocol.OutcomeLate:
			again = append(again, w)
			if clock := reply.Fields.Clock; !wr.local.IsClock(clock) {
				w.avoid(owner, wr.local.ClockFault(owner, clock))
				continue
			}
			w.lates = lates + 1
			w.early = lates > 0 // the first time it was because of its clock, which is known now
		case protocol.OutcomeEarly:
			w.early = true
			again = append(again, w)
		}
	}
	return again
}
