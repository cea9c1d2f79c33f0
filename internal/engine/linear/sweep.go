package linear

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

const sweepTime = 100 * time.Millisecond

// runSweeper looks after what no caller asks for: what has expired, what was deleted, and writes of which it is
// not known here what became of them.
func (l *Caches) runSweeper(ctx context.Context) {
	ticker := time.NewTicker(sweepTime)
	defer ticker.Stop()
	told := int64(0) // bytes, of which Spent heard
	defer func() { l.Spent(-told) }()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		if now := l.bytes.Load(); now != told {
			l.Spent(now - told)
			told = now
		}
		now := l.Clock.Elapsed()
		if !l.due.take(now) {
			continue
		}
		for number := range l.shards {
			if sh := &l.shards[number]; sh.takeDue(now) {
				l.sweep(ctx, sh, number)
			}
		}
	}
}

// takeDue reports whether something is to be looked at now. If it is later, it has the sweeper come again for it, which
// each shard has to after [earliest.take].
func (sh *shard) takeDue(now time.Duration) bool {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	if sh.due > now {
		sh.soonest.add(sh.due)
	}
	return sh.due != 0 && now >= sh.due
}

// earliest is the earliest of some times. The zero value has none.
type earliest struct{ at atomic.Int64 }

func (e *earliest) add(at time.Duration) {
	for {
		was := e.at.Load()
		if was != 0 && was <= int64(at) || e.at.CompareAndSwap(was, int64(at)) {
			return
		}
	}
}

// take reports whether one of the times has come. If so it forgets all of them.
func (e *earliest) take(now time.Duration) bool {
	at := e.at.Load()
	if at == 0 || at > int64(now) {
		return false
	}
	e.at.Store(0) // a time that is added just now is added again by takeDue, which looks later
	return true
}

func (l *Caches) sweep(ctx context.Context, sh *shard, number int) {
	now := l.Clock.Elapsed()
	p := l.plan.Load()
	var open []*cell
	sh.mu.Lock()
	sh.due = 0
	for _, c := range sh.cells {
		switch {
		case c.pending() && now >= c.at+callTime, !c.pending() && c.expired(now):
			open = append(open, c)
		case !c.pending() && c.Flags&protocol.FlagTombstone != 0 && now >= c.at+rememberTime:
			l.drop(sh, c)
			continue
		}
		sh.plan(c)
	}
	sh.sweepOperations(now)
	for id, f := range sh.loads {
		if now >= f.until {
			f.giveUp()
			delete(sh.loads, id)
		} else {
			sh.wake(f.until)
		}
	}
	for n, f := range sh.flights {
		if now >= f.until {
			delete(sh.flights, n)
		}
	}
	if len(open) > 0 {
		sh.wake(now + callTime)
	}
	sh.mu.Unlock()
	for _, c := range open {
		l.Go(func(ctx context.Context) { l.resolve(ctx, sh, number, p, c) })
	}
}

// resolve finds out what became of a cell. What the primary does not have was evicted, or never acknowledged.
// Only an answer by this epoch counts: by an earlier one the primary may still take the cell.
func (l *Caches) resolve(ctx context.Context, sh *shard, number int, p *plan, c *cell) {
	if p == nil {
		return
	}
	m, ok := p.primary(number)
	if !ok {
		return
	}
	if m.Incarnation == l.Incarnation {
		ctx, cancel := context.WithTimeout(ctx, callTime)
		leave, err := sh.enter(ctx, c.Name)
		cancel()
		if err == nil {
			defer leave()
			_, _ = l.settled(l.Life, sh, number, c.Name, p.number())
		}
		return
	}
	q := protocol.Find{Name: c.Name, Epoch: p.number(), First: true, Stamp: c.Stamp}
	a, err := l.answerOf(ctx, m, protocol.OpFind, q.Append(nil))
	if err != nil || a.Kind != protocol.AnswerCell && a.Kind != protocol.AnswerAbsent {
		return // later
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.cells[c.Name] != c || sh.epoch != p.number() || !c.pending() {
		return
	}
	if a.Kind == protocol.AnswerCell && a.Cell.Stamp == c.Stamp {
		sh.settle(c.Name, c.Stamp)
		return
	}
	held := in(a.Cell, l.Clock.Elapsed())
	if c.evictable() || held.evictable() {
		l.evict(sh, c)
	} else {
		l.drop(sh, c)
	}
	if a.Kind == protocol.AnswerCell && !held.evictable() { // else the answer may be from before an eviction and a Clear
		l.put(sh, held)
	}
}
