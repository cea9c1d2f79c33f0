package linear

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// What the primary of a key does: it decides writes one after the other, and knows what there is when
// another owner does not.

// decides reports whether this member may decide about a shard for one that goes by an epoch. The caller
// holds the shard's mu.
func (l *Caches) decides(sh *shard, number int, epoch uint64) (p *plan, ok bool) {
	p = l.plan.Load()
	return p, p != nil && l.Group.Leased() && sh.filled && p.number() == epoch && sh.epoch == epoch && p.isPrimary(l.Incarnation, number)
}

// change decides a write. Attempts at one operation get one outcome.
//
// One that comes late, after another attempt had its outcome, has the same, or comes by an epoch that is
// over: else what its caller was told has failed could still take place.
func (l *Caches) change(ctx context.Context, q *protocol.Change) protocol.Answer {
	number := shardOf(q.Name)
	sh := &l.shards[number]
	sh.mu.Lock()
	p, ok := l.decides(sh, number, q.Epoch)
	if !ok {
		defer sh.mu.Unlock()
		return l.elsewhereOr(sh, number, q.Epoch)
	}
	if t := sh.traces[q.Op]; t.done {
		sh.mu.Unlock()
		return p.outcome(t.v, nil)
	}
	a := sh.attempts[q.Op]
	if a == nil || !a.runs() && a.epoch != q.Epoch { // it may have taken place at another primary since
		a = sh.begin(q)
		if !l.Go(func(ctx context.Context) {
			task.GrowStack()
			v, err := l.carryOut(ctx, sh, number, q)
			l.end(sh, q, a, v, err)
		}) {
			a.err = errMoved
			close(a.ended)
		}
	}
	sh.mu.Unlock()
	timer := time.NewTimer(workTime)
	defer timer.Stop()
	select {
	case <-a.ended:
		if a.epoch == q.Epoch {
			return p.outcome(a.v, a.err)
		}
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Answer{Kind: protocol.AnswerWorks, Epoch: q.Epoch}
}

// elsewhereOr says that another member decides about a shard, or that none can. The caller holds the shard's mu.
func (l *Caches) elsewhereOr(sh *shard, number int, epoch uint64) protocol.Answer {
	if p := l.plan.Load(); sh.away && sh.epoch == epoch && p != nil && p.isPrimary(l.Incarnation, number) {
		holders := "the members that hold the key"
		if len(sh.silent) > 0 {
			holders = strings.Join(sh.silent, " and ")
		}
		err := fmt.Errorf("%w: no answer from %s; if that stays so, call Node.ResetGroup", protocol.ErrUnavailable, holders)
		return protocol.Answer{Kind: protocol.AnswerFailed, Epoch: epoch, Err: err}
	}
	return l.elsewhere()
}

func (l *Caches) elsewhere() protocol.Answer {
	a := protocol.Answer{Kind: protocol.AnswerElsewhere}
	if p := l.plan.Load(); p != nil {
		a.Epoch = p.number()
	}
	return a
}

func (p *plan) outcome(v version.Version, err error) protocol.Answer {
	switch {
	case errors.Is(err, errMoved):
		return protocol.Answer{Kind: protocol.AnswerElsewhere, Epoch: p.number()}
	case err != nil:
		return protocol.Answer{Kind: protocol.AnswerFailed, Epoch: p.number(), Err: err}
	default:
		return protocol.Answer{Kind: protocol.AnswerDone, Epoch: p.number(), Cell: protocol.LinearEntry{Stamp: protocol.LinearVersion{V: v}}}
	}
}

// end gives an attempt its outcome.
func (l *Caches) end(sh *shard, q *protocol.Change, a *attempt, v version.Version, err error) {
	if l.Life.Err() != nil && (errors.Is(err, context.Canceled) || errors.Is(err, protocol.ErrClosed)) {
		err = errMoved // this node is closed, not the caller's
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	a.v, a.err, a.at = v, err, l.Clock.Elapsed()
	if err == nil || errors.Is(err, errMoved) { // the next attempt goes by the trace
		delete(sh.attempts, q.Op)
	} else {
		sh.wake(a.at + operationTime)
	}
	close(a.ended)
}

// carryOut decides an operation in the epoch by which it came, or not at all.
//
//  1. An operation waits for its turn. 2. In the next epoch another member is the primary, and another attempt takes
//     place there. 3. By the epoch after that this member is the primary again.
func (l *Caches) carryOut(ctx context.Context, sh *shard, number int, q *protocol.Change) (v version.Version, err error) {
	leave, err := sh.enter(ctx, q.Name)
	if err != nil {
		return v, protocol.ErrClosed
	}
	defer leave()
	now, err := l.settled(ctx, sh, number, q.Name, q.Epoch)
	if err != nil {
		return v, err
	}
	if t, traced := sh.traceOf(q.Op); t.done {
		return t.v, nil
	} else if traced {
		return v, errInDoubt
	}
	refuse := func(why error) error {
		if q.Again || errors.Is(why, protocol.ErrConflict) && !sh.knows(q.Name) {
			return cmp.Or(l.undo(ctx, sh, number, q, now), why)
		}
		return why
	}
	next, err := l.next(q, now)
	if errors.Is(err, protocol.ErrConflict) {
		return v, refuse(err)
	} else if err != nil {
		l.endLoad(sh, q, nil, err)
		return v, err
	}
	if next.Flags&protocol.FlagTombstone == 0 {
		l.makeRoom(next, next.size())
	}
	if next.Flags&protocol.FlagPassing != 0 {
		l.endLoad(sh, q, next, nil)
		return v, nil
	}
	sh.mu.Lock()
	if _, ok := l.decides(sh, number, q.Epoch); !ok {
		sh.mu.Unlock()
		return v, errMoved
	}
	if q.Load != 0 && (sh.flights[q.Name] == nil || sh.flights[q.Name].id != q.Load) {
		sh.mu.Unlock() // it was written since the load began
		l.endLoad(sh, q, next, nil)
		return v, nil
	}
	if q.Flags&protocol.FlagRestored != 0 && l.Account(q.Cache).used.Load() {
		sh.mu.Unlock() // by others, while it is restored
		return v, refuse(protocol.ErrConflict)
	}
	if !l.hasRoom(next, sh.cells[q.Name]) {
		sh.mu.Unlock()
		return v, refuse(l.noRoom(sh, q, next))
	}
	l.stamp(sh, next, now)
	l.put(sh, next)
	sh.mu.Unlock()
	return l.complete(ctx, sh, number, q, next, now)
}

// complete brings the cell of an operation, which is pending here, to all holders, or takes it back. The caller has the
// key's turn.
func (l *Caches) complete(ctx context.Context, sh *shard, number int, q *protocol.Change, c, before *cell) (version.Version, error) {
	err := l.bring(ctx, sh, number, c)
	if errors.Is(err, errFull) {
		if err = l.undo(ctx, sh, number, q, before); err == nil { // else the next primary may bring it to all
			return version.Version{}, l.noRoom(sh, q, c)
		}
	}
	l.endLoad(sh, q, c, err)
	return c.Stamp.V, err
}

// noRoom ends an operation whose cell does not fit. A write fails with ErrFull. A load succeeds: its callers get the
// value, and it is not stored.
func (l *Caches) noRoom(sh *shard, q *protocol.Change, c *cell) error {
	if q.Load == 0 {
		return fmt.Errorf("%w: cache %q", protocol.ErrFull, q.Cache)
	}
	l.endLoad(sh, q, c, nil)
	return nil
}

// stamp gives a cell the next version of its shard. The caller holds mu.
func (l *Caches) stamp(sh *shard, c, before *cell) {
	v := l.HLC.Next()
	if v.Time <= sh.top {
		v.Time = sh.top + 1
	}
	c.Stamp = protocol.LinearVersion{Epoch: sh.epoch, V: v}
	c.Flags |= protocol.FlagPending
	c.own, c.before = true, before
}

// next returns what a change makes of what there is.
func (l *Caches) next(q *protocol.Change, now *cell) (*cell, error) {
	has := now != nil && now.IsValue()
	if q.Cond {
		is := version.Version{}
		if has {
			is = now.Version()
		}
		if is != q.Base {
			return nil, protocol.ErrConflict
		}
	}
	if q.Failed != nil {
		return nil, q.Failed
	}
	if q.Flags&protocol.FlagNegative != 0 && q.Left == 0 {
		return nil, protocol.ErrNotFound // which is not remembered
	}
	c := in(q.LinearEntry, l.Clock.Elapsed())
	c.Flags &^= protocol.FlagPending
	if q.KeepTTL && has {
		c.expires = now.expires
	}
	return c, nil
}

// settled returns what there is of a key, after all that hold it have that. What an earlier epoch
// left is brought to them, and what has expired is deleted. The caller has the key's turn, and goes by an epoch.
func (l *Caches) settled(ctx context.Context, sh *shard, number int, n protocol.Name, epoch uint64) (*cell, error) {
	sh.mu.Lock()
	if _, ok := l.decides(sh, number, epoch); !ok {
		sh.mu.Unlock()
		return nil, errMoved
	}
	c := sh.cells[n]
	now := l.Clock.Elapsed()
	if c == nil || !c.pending() && !c.expired(now) {
		sh.mu.Unlock()
		return visible(c), nil
	}
	next := *c
	next.at, next.final = now, true // it may have been acknowledged
	next.Flags |= protocol.FlagPending
	if c.pending() {
		next.Stamp.Epoch = sh.epoch // above what others may have of the primary before, and this one has not
	} else {
		next.Flags, next.Value, next.expires, next.Op = c.Flags&protocol.FlagRestored|protocol.FlagTombstone|protocol.FlagPending, nil, 0, 0
		l.stamp(sh, &next, nil)
		next.own = false
	}
	l.put(sh, &next)
	sh.mu.Unlock()
	if err := l.bring(ctx, sh, number, &next); err != nil {
		return nil, err
	}
	if next.expired(l.Clock.Elapsed()) {
		return l.settled(ctx, sh, number, n, epoch)
	}
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return visible(sh.cells[n]), nil
}

// visible returns a cell unless it stands for nothing.
func visible(c *cell) *cell {
	if c == nil || c.Flags&protocol.FlagTombstone != 0 {
		return nil
	}
	return c
}

// undo gives all holders what there was before an operation that is refused. They may have something else: the cell of
// this attempt, that of an attempt in another epoch, or a value that was evicted here. The caller has the key's turn.
func (l *Caches) undo(ctx context.Context, sh *shard, number int, q *protocol.Change, before *cell) error {
	back := &cell{at: l.Clock.Elapsed(), final: true}
	back.Name, back.Flags = q.Name, q.Flags&protocol.FlagRestored|protocol.FlagTombstone
	if before != nil {
		back.LinearEntry, back.expires = before.LinearEntry, before.expires
		back.Op, back.Kept = 0, before.Version()
	}
	back.Flags |= protocol.FlagBack
	sh.mu.Lock()
	if _, ok := l.decides(sh, number, q.Epoch); !ok {
		sh.mu.Unlock()
		return errMoved
	}
	l.stamp(sh, back, before)
	l.put(sh, back)
	sh.mu.Unlock()
	return l.bring(ctx, sh, number, back)
}
