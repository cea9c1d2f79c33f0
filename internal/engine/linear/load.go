package linear

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A flight is the load of a key that has no value. One of those that ask for the key makes the value, and
// the others wait for it.
//
// The primary gives the id. With the asker's: 1. A call asks twice, and loads. 2. The key is deleted, which ends the flight.
// 3. The first question arrives and begins another flight, which would take the old value.
type flight struct {
	asker  uint64          // Find.Load of the call that makes the value
	id     uint64          // of the load, and of the operation that stores the value
	until  time.Duration   // then another member loads, unless the one that does says before that the load still runs
	ended  chan struct{}   // closed when the rest is known
	answer protocol.Answer // AnswerWorks: nobody makes the value any more
	over   bool            // ended is closed; guarded by shard.mu
}

// lentTime is for how long others wait for a load of which they hear nothing: the answer that left it to a member may
// be lost, or the member's caller gone.
const lentTime = 4 * callTime

// end gives those that wait an answer. The caller holds the shard's mu.
func (f *flight) end(a protocol.Answer) {
	if !f.over {
		f.over, f.answer = true, a
		close(f.ended)
	}
}

// giveUp has those that wait ask again. The caller holds the shard's mu.
func (f *flight) giveUp() { f.end(protocol.Answer{Kind: protocol.AnswerWorks}) }

// isOver reports whether it is of no use any more to wait for a flight. The caller holds the shard's mu.
func (f *flight) isOver(now time.Duration) bool {
	return now >= f.until || f.over && f.answer.Kind == protocol.AnswerWorks
}

// find answers a member that asks for a key.
func (l *Caches) find(ctx context.Context, q *protocol.Find) protocol.Answer {
	number := shardOf(q.Name)
	sh := &l.shards[number]
	if q.Loads {
		return l.goesOn(sh, q)
	}
	if c, ok := l.read(sh, q); ok {
		return heldAnswer(q.Epoch, c, l.Clock.Elapsed())
	}
	for {
		sh.mu.Lock()
		_, ok := l.decides(sh, number, q.Epoch)
		switch {
		case !ok && !q.First && sh.epoch == q.Epoch && sh.answers():
			sh.mu.Unlock()
			return protocol.Answer{Kind: protocol.AnswerFirst, Epoch: q.Epoch}
		case !ok:
			defer sh.mu.Unlock()
			return l.elsewhereOr(sh, number, q.Epoch)
		}
		now := l.Clock.Elapsed()
		c := sh.cells[q.Name]
		if c != nil && c.pending() && c.Stamp == q.Stamp {
			sh.mu.Unlock()
			return protocol.Answer{Kind: protocol.AnswerWorks, Epoch: q.Epoch}
		}
		if c != nil && c.pending() && c.own {
			c = c.before // until all have the new one
		}
		if c != nil && (c.pending() || c.expired(now)) {
			sh.mu.Unlock()
			if a, settled := l.awaitSettled(ctx, sh, number, q); !settled {
				return a
			}
			continue
		}
		if c = visible(c); c != nil {
			sh.mu.Unlock()
			return cellAnswer(q.Epoch, c, now)
		}
		if q.Load == 0 {
			sh.mu.Unlock()
			return protocol.Answer{Kind: protocol.AnswerAbsent, Epoch: q.Epoch}
		}
		f := sh.loads[q.Waits] // also if the key was written since: the asker began before that
		if f == nil || f.isOver(now) {
			f = sh.flights[q.Name]
		}
		if f == nil || f.isOver(now) {
			if f != nil {
				f.giveUp()
			}
			f = &flight{asker: q.Load, id: newID(), ended: make(chan struct{})}
			if sh.flights == nil {
				sh.flights, sh.loads = make(map[protocol.Name]*flight), make(map[uint64]*flight)
			}
			sh.flights[q.Name], sh.loads[f.id] = f, f
		}
		if f.asker == q.Load { // which did not hear of it before, if it was told
			f.until = now + lentTime
			sh.wake(f.until)
			sh.mu.Unlock()
			return protocol.Answer{Kind: protocol.AnswerLoad, Epoch: q.Epoch, Cell: protocol.LinearEntry{Op: f.id}}
		}
		sh.mu.Unlock()
		return awaitLoad(ctx, f, q.Epoch)
	}
}

// goesOn notes that a load still runs. It answers AnswerAbsent if a write has
// invalidated the load.
func (l *Caches) goesOn(sh *shard, q *protocol.Find) protocol.Answer {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if f := sh.loads[q.Load]; f != nil && !f.over {
		f.until = l.Clock.Elapsed() + lentTime
		if sh.flights[q.Name] != f {
			return protocol.Answer{Kind: protocol.AnswerAbsent, Epoch: q.Epoch}
		}
	}
	return protocol.Answer{Kind: protocol.AnswerWorks, Epoch: q.Epoch}
}

// heldAnswer is cellAnswer for what may be that the key was deleted.
func heldAnswer(epoch uint64, c *cell, now time.Duration) protocol.Answer {
	if visible(c) == nil {
		return protocol.Answer{Kind: protocol.AnswerAbsent, Epoch: epoch}
	}
	return cellAnswer(epoch, c, now)
}

func cellAnswer(epoch uint64, c *cell, now time.Duration) protocol.Answer {
	return protocol.Answer{Kind: protocol.AnswerCell, Epoch: epoch, Cell: c.out(now)}
}

// awaitLoad waits for a load for a moment.
func awaitLoad(ctx context.Context, f *flight, epoch uint64) protocol.Answer {
	timer := time.NewTimer(workTime)
	defer timer.Stop()
	select {
	case <-f.ended:
		a := f.answer
		a.Epoch = epoch
		return a
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Answer{Kind: protocol.AnswerLoading, Epoch: epoch, Cell: protocol.LinearEntry{Op: f.id}}
}

// awaitSettled has a key settled that may have been written by a primary before this one, or has expired.
func (l *Caches) awaitSettled(ctx context.Context, sh *shard, number int, q *protocol.Find) (protocol.Answer, bool) {
	settled, name, epoch := make(chan error, 1), q.Name, q.Epoch // the asker may go on, and change q
	if !l.Go(func(ctx context.Context) {
		waits, cancel := context.WithTimeout(ctx, workTime) // the asker comes again
		leave, err := sh.enter(waits, name)
		cancel()
		if err == nil {
			_, err = l.settled(ctx, sh, number, name, epoch)
			leave()
		}
		settled <- err
	}) {
		return protocol.Answer{Kind: protocol.AnswerFailed, Epoch: q.Epoch, Err: protocol.ErrClosed}, false
	}
	timer := time.NewTimer(workTime)
	defer timer.Stop()
	select {
	case err := <-settled:
		return l.elsewhere(), err == nil
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Answer{Kind: protocol.AnswerWorks, Epoch: q.Epoch}, false
}

// endLoad answers those that wait for a load that has become something.
func (l *Caches) endLoad(sh *shard, q *protocol.Change, c *cell, err error) {
	if q.Load == 0 {
		return
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	f := sh.loads[q.Load]
	if f == nil {
		return
	}
	if sh.flights[q.Name] == f {
		delete(sh.flights, q.Name)
	}
	f.until = l.Clock.Elapsed() + 2*callTime // by then all that wait have asked again
	sh.wake(f.until)
	if errors.Is(err, errMoved) || (errors.Is(err, protocol.ErrClosed) || errors.Is(err, protocol.ErrUnavailable)) && !errors.Is(err, protocol.ErrLoad) {
		f.giveUp() // another primary decides; or its cache was closed here, and others have one
	} else if err != nil {
		f.end(protocol.Answer{Kind: protocol.AnswerFailed, Err: err})
	} else {
		f.end(cellAnswer(0, c, l.Clock.Elapsed()))
	}
}

// absent stands for a key of which nothing is held.
var absent = &cell{LinearEntry: protocol.LinearEntry{Flags: protocol.FlagTombstone}}

// read returns what this member holds of a key, if it may answer by it. That there is nothing is an answer for one that
// would not load it.
//
// For a caller's read the asker's epoch does not matter: the one by which the shard goes here is not closed before this
// member has left it or lost its lease. So reads do not wait while members hear of an epoch one after the other.
func (l *Caches) read(sh *shard, q *protocol.Find) (*cell, bool) {
	now := l.Clock.Elapsed()
	if !l.Group.LeasedAt(now) {
		return nil, false
	}
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	if !sh.answers() || sh.epoch != q.Epoch && sh.generation != q.Generation {
		return nil, false
	}
	c := sh.cells[q.Name]
	if c == nil && !sh.evicts {
		c = absent
	}
	if c == nil || q.Load != 0 && c.Flags&protocol.FlagTombstone != 0 || c.pending() || c.expired(now) {
		return nil, false
	}
	return c, true
}

// answers reports whether this member is an owner of a shard that has all of it. The caller holds mu.
func (sh *shard) answers() bool { return sh.owned && sh.filled }
