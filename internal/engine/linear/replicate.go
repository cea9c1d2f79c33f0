package linear

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

var (
	// errMoved says that the epoch is over in which this member decided about the key.
	errMoved = errors.New("peercache: another member decides about the key")
	errFull  = errors.New("peercache: no room")
)

// bring has all members hold a cell that this one, the primary, has put in as pending, and notes then that
// they do. The caller has the key's turn.
//
// It ends with the cell's epoch, since other primaries may decide after that. [Caches.settled] goes on with what is left.
func (l *Caches) bring(ctx context.Context, sh *shard, number int, c *cell) error {
	have, pause := make(map[uint64]bool), againTime
	for ctx.Err() == nil {
		changed := l.Group.Changed()
		p := l.plan.Load()
		if p == nil || p.number() != c.Stamp.Epoch || !p.isPrimary(l.Incarnation, number) {
			return errMoved
		}
		missing := slices.DeleteFunc(p.holders(number), func(m ring.Member) bool {
			return m.Incarnation == l.Incarnation || have[m.Incarnation]
		})
		if len(missing) == 0 {
			if !l.Group.Leased() {
				pause = wait(ctx, changed, pause)
				continue
			}
			if l.finish(sh, p, c) {
				return nil
			}
			continue // what was agreed on is another by now
		}
		got, full := l.send(ctx, p, missing, c)
		for _, m := range got {
			have[m.Incarnation] = true
		}
		if full {
			return errFull
		}
		if len(got) < len(missing) {
			l.Group.Renew()
			pause = wait(ctx, changed, pause)
		}
	}
	return ctx.Err()
}

// finish notes that all hold a cell, if this member still goes by the plan by which it found out which these are.
// They are told.
func (l *Caches) finish(sh *shard, p *plan, c *cell) bool {
	sh.mu.Lock()
	if sh.epochIn(p.Generation) != p.number() {
		sh.mu.Unlock()
		return false
	}
	sh.settle(c.Name, c.Stamp)
	if f := sh.flights[c.Name]; f != nil && f.id != c.Op { // its value is older than what was written
		delete(sh.flights, c.Name)
	}
	sh.mu.Unlock()
	l.notes.add(p, shardOf(c.Name), protocol.Known{Name: c.Name, Stamp: c.Stamp}, l.Incarnation)
	return true
}

// holdOf returns the request that brings a cell to a holder.
func (l *Caches) holdOf(p *plan, c *cell) protocol.Hold {
	return protocol.Hold{Generation: p.Generation, Epoch: p.number(), Final: c.final, Cell: c.out(l.Clock.Elapsed())}
}

// send sends a cell to members, and returns those that have it now.
func (l *Caches) send(ctx context.Context, p *plan, to []ring.Member, c *cell) (got []ring.Member, full bool) {
	q := l.holdOf(p, c)
	body := q.Append(nil)
	var mu sync.Mutex
	ask := func(m ring.Member) {
		reply, err := l.call(ctx, m, protocol.OpHold, body)
		if err != nil {
			return
		}
		held, err := protocol.ReadHeld(reply.Body)
		mu.Lock()
		defer mu.Unlock()
		switch {
		case err != nil || held.Epoch != q.Epoch:
		case held.Full:
			full = true
		default:
			got = append(got, m)
		}
	}
	var asking sync.WaitGroup
	for _, m := range to[1:] {
		asking.Go(func() { ask(m) })
	}
	ask(to[0])
	asking.Wait()
	return got, full
}

// call asks a member something that takes no time.
func (l *Caches) call(ctx context.Context, to ring.Member, op uint8, body []byte) (mux.Reply, error) {
	ctx, cancel := context.WithTimeout(ctx, callTime+time.Duration(len(body))*time.Microsecond)
	defer cancel()
	reply, err := l.Call(ctx, to, mux.Request{Op: op, Body: body})
	if err == nil && reply.Code != protocol.ReplyOK {
		err = protocol.FailureOf(reply.Code, reply.Body)
	}
	return reply, err
}

// out returns a cell as it travels.
func (c *cell) out(now time.Duration) protocol.LinearEntry {
	sent := c.LinearEntry
	if c.expires != 0 {
		sent.Left = max(c.expires-now, noTimeLeft)
	}
	return sent
}

// noTimeLeft is sent for a cell that has expired, since 0 means that it never does.
const noTimeLeft = time.Nanosecond

// in returns a cell that came.
func in(c protocol.LinearEntry, now time.Duration) *cell {
	held := &cell{LinearEntry: c, at: now}
	if c.Left == noTimeLeft {
		held.expires = max(now, 1)
	} else if c.Left != 0 {
		held.expires = now + c.Left
	}
	return held
}

// wait waits until a channel is closed, for a time at most. It returns how long to wait after the next failure, which is
// longer: hundreds of writes may wait until the group has removed a dead member, and each of them asks that again.
func wait(ctx context.Context, changed <-chan struct{}, most time.Duration) (next time.Duration) {
	timer := time.NewTimer(task.Jitter(most))
	defer timer.Stop()
	select {
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
	}
	return min(2*most, max(most, mostAgainTime))
}
