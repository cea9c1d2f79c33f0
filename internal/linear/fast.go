package linear

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/version"
)

// To start and wake goroutines is much of what a small write costs. So one that need not wait for anything is decided by
// the goroutine that has it, and finished by the one that reads the last confirmation.

// fastPatience is how long the other holders may take before a goroutine waits for them.
const fastPatience = 20 * time.Millisecond

// A fastWrite is pending here, and has its key's turn.
type fastWrite struct {
	*Caches
	q            *protocol.Change
	attempt      *attempt
	by           *plan
	number       int // of the shard
	cell, before *cell
	leave        func() // ends the turn
}

// ChangeFast serves OpChange from the goroutine that reads a connection. It returns false if it did nothing.
func (l *Caches) ChangeFast(req *mux.Request, in *peer.Inbound) (taken bool) {
	q, err := protocol.ReadChange(req.Body)
	if err != nil || len(q.Value) > fastValue {
		return false
	}
	later, ok := in.Defer(req)
	if !ok {
		return true
	}
	defer func() {
		if !taken { // it panicked
			later.Close()
		}
	}()
	q.Value = slices.Clone(q.Value) // it outlives the request
	l.tryChange(&q, func(a *protocol.Answer) {
		if a != nil {
			later.Answer(mux.Reply{Body: a.Append(nil)})
			return
		}
		later.Serve(func(ctx context.Context, _ func(mux.Reply) bool) mux.Reply {
			a := l.change(ctx, &q)
			return mux.Reply{Body: a.Append(nil)}
		})
	})
	return true
}

// changeHere is change for a caller of this process.
func (l *Caches) changeHere(ctx context.Context, q protocol.Change) protocol.Answer {
	tried := make(chan *protocol.Answer, 1)
	l.tryChange(&q, func(a *protocol.Answer) { tried <- a })
	select {
	case a := <-tried:
		if a != nil {
			return *a
		}
	case <-ctx.Done():
	}
	return l.change(ctx, &q)
}

// tryChange is change without waiting. then is called once, within fastPatience, and must not wait. It gets nil when there is
// no outcome yet: change then begins the operation, or finds it under way.
func (l *Caches) tryChange(q *protocol.Change, then func(*protocol.Answer)) {
	w := l.decideFast(q)
	if w == nil {
		then(nil)
		return
	}
	var once sync.Once
	tell := func(a *protocol.Answer) { once.Do(func() { then(a) }) }
	w.spread(func() { tell(nil) }, func(all bool) { tell(w.conclude(all)) })
}

// decideFast puts a write in as pending, as carryOut does. It returns nil, and does nothing, where that has more to do.
func (l *Caches) decideFast(q *protocol.Change) *fastWrite {
	if q.Load != 0 || q.Flags&^(protocol.FlagTombstone|protocol.FlagEvictable) != 0 || len(q.Value) > fastValue {
		return nil
	}
	number, now := shardOf(q.Name), l.Clock.Elapsed()
	sh := &l.shards[number]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	p, ok := l.decides(sh, number, q.Epoch)
	held := sh.cells[q.Name]
	_, traced := sh.traces[q.Op]
	if !ok || traced || sh.attempts[q.Op] != nil || sh.turns[q.Name] != nil || held != nil && (held.pending() || held.expired(now)) {
		return nil
	}
	next, err := l.next(q, visible(held))
	if err != nil || !l.hasRoom(next, held) {
		return nil
	}
	t := sh.queue(q.Name)
	<-t.free // no other goroutine wants it
	l.stamp(sh, next, visible(held))
	l.put(sh, next)
	return &fastWrite{
		Caches: l, q: q, attempt: sh.begin(q), by: p, number: number, cell: next, before: visible(held),
		leave: func() { sh.pass(q.Name, t) },
	}
}

// spread sends the cell to the other holders once. It calls late when one takes its time, and ended in the end.
func (w *fastWrite) spread(late func(), ended func(all bool)) {
	others := slices.DeleteFunc(w.by.holders(w.number), func(m ring.Member) bool { return m.Incarnation == w.Incarnation })
	hold := w.holdOf(w.by, w.cell)
	req := mux.Request{Op: protocol.OpHold, Body: hold.Append(nil)}
	var answers, confirmed atomic.Int64
	count := func(has bool) {
		if has {
			confirmed.Add(1)
		}
		if holders := int64(len(others) + 1); answers.Add(1) == holders {
			ended(confirmed.Load() == holders)
		}
	}
	hear := func(reply mux.Reply, err error) {
		held, malformed := protocol.ReadHeld(reply.Body)
		count(err == nil && reply.Code == protocol.ReplyOK && malformed == nil && held == protocol.Held{Epoch: hold.Epoch})
	}
	for _, m := range others {
		if !w.Start(m, req, fastPatience, func(reply mux.Reply, rest peer.Answer, err error) {
			if rest == nil {
				hear(reply, err)
				return
			}
			late()
			w.goOrCall(func(ctx context.Context) {
				ctx, cancel := context.WithTimeout(ctx, callTime)
				defer cancel()
				hear(rest(ctx, nil))
			})
		}) {
			count(false)
		}
	}
	count(true) // this member
}

// conclude ends the write if all holders have it. Else it leaves the write to a goroutine, and returns nil.
func (w *fastWrite) conclude(all bool) *protocol.Answer {
	sh := &w.shards[w.number]
	end := func(v version.Version, err error) {
		w.leave()
		w.end(sh, w.q, w.attempt, v, err)
	}
	if all && w.Group.Leased() && w.finish(sh, w.by, w.cell) {
		end(w.cell.Stamp.V, nil)
		return new(w.by.outcome(w.attempt.v, nil))
	}
	w.goOrCall(func(ctx context.Context) { end(w.complete(ctx, sh, w.number, w.q, w.cell, w.before)) })
	return nil
}

// goOrCall runs f in a goroutine, or here when the node has ended: its context has, too, so f does not wait.
func (l *Caches) goOrCall(f func(context.Context)) {
	if !l.Go(f) {
		f(l.Life)
	}
}
