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
	errNotPrimary  = errors.New("peercache: another member decides about the key")
	errReplicaFull = errors.New("peercache: no room")
)

// bring has all members hold a cell that this one, the primary, has put in as pending, and notes then that
// they do. The caller has the key's turn.
//
// It ends with the cell's epoch, since other primaries may decide after that. [Caches.settled] goes on with what is left.
func (l *Caches) replicate(ctx context.Context, sh *shard, shardID int, e *entry) error {
	acked, backoff := make(map[uint64]bool), minBackoff
	for ctx.Err() == nil {
		changed := l.Group.Changed()
		p := l.placement.Load()
		if p == nil || p.epochNumber() != e.Stamp.Epoch || !p.isPrimary(l.Incarnation, shardID) {
			return errNotPrimary
		}
		missing := slices.DeleteFunc(p.writeReplicas(shardID), func(m ring.Member) bool {
			return m.Incarnation == l.Incarnation || acked[m.Incarnation]
		})
		if len(missing) == 0 {
			if !l.Group.HasLease() {
				backoff = waitBackoff(ctx, changed, backoff)
				continue
			}
			if l.commit(sh, p, e) {
				return nil
			}
			continue // what was agreed on is another by now
		}
		newAcks, full := l.sendToReplicas(ctx, p, missing, e)
		for _, m := range newAcks {
			acked[m.Incarnation] = true
		}
		if full {
			return errReplicaFull
		}
		if len(newAcks) < len(missing) {
			l.Group.Renew()
			backoff = waitBackoff(ctx, changed, backoff)
		}
	}
	return ctx.Err()
}

// finish notes that all hold a cell, if this member still goes by the plan by which it found out which these are.
// They are told.
func (l *Caches) commit(sh *shard, p *placement, e *entry) bool {
	sh.mu.Lock()
	if sh.epochIn(p.Generation) != p.epochNumber() {
		sh.mu.Unlock()
		return false
	}
	sh.markCommitted(e.CacheKey, e.Stamp)
	if f := sh.loadsByKey[e.CacheKey]; f != nil && f.id != e.OpID { // its value is older than what was written
		delete(sh.loadsByKey, e.CacheKey)
	}
	sh.mu.Unlock()
	l.commits.add(p, shardOf(e.CacheKey), protocol.Commit{CacheKey: e.CacheKey, Stamp: e.Stamp}, l.Incarnation)
	return true
}

// holdOf returns the request that brings a cell to a holder.
func (l *Caches) replicateRequest(p *placement, e *entry) protocol.ReplicateRequest {
	return protocol.ReplicateRequest{Generation: p.Generation, Epoch: p.epochNumber(), Final: e.final, Entry: e.toWire(l.Clock.Elapsed())}
}

// send sends a cell to members, and returns those that have it now.
func (l *Caches) sendToReplicas(ctx context.Context, p *placement, to []ring.Member, e *entry) (acked []ring.Member, full bool) {
	q := l.replicateRequest(p, e)
	body := q.Append(nil)
	var mu sync.Mutex
	sendTo := func(m ring.Member) {
		reply, err := l.call(ctx, m, protocol.OpReplicate, body)
		if err != nil {
			return
		}
		ack, err := protocol.ReadReplicateResponse(reply.Body)
		mu.Lock()
		defer mu.Unlock()
		switch {
		case err != nil || ack.Epoch != q.Epoch:
		case ack.Full:
			full = true
		default:
			acked = append(acked, m)
		}
	}
	var wg sync.WaitGroup
	for _, m := range to[1:] {
		wg.Go(func() { sendTo(m) })
	}
	sendTo(to[0])
	wg.Wait()
	return acked, full
}

// call asks a member something that takes no time.
func (l *Caches) call(ctx context.Context, to ring.Member, op uint8, body []byte) (mux.Reply, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout+time.Duration(len(body))*time.Microsecond)
	defer cancel()
	reply, err := l.Call(ctx, to, mux.Request{Op: op, Body: body})
	if err == nil && reply.Code != protocol.ReplyOK {
		err = protocol.ErrorFromReply(reply.Code, reply.Body)
	}
	return reply, err
}

// out returns a cell as it travels.
func (e *entry) toWire(now time.Duration) protocol.LinearEntry {
	sent := e.LinearEntry
	if e.expires != 0 {
		sent.TTL = max(e.expires-now, expiredTTL)
	}
	return sent
}

// noTimeLeft is sent for a cell that has expired, since 0 means that it never does.
const expiredTTL = time.Nanosecond

// in returns a cell that came.
func fromWire(e protocol.LinearEntry, now time.Duration) *entry {
	stored := &entry{LinearEntry: e, storedAt: now}
	if e.TTL == expiredTTL {
		stored.expires = max(now, 1)
	} else if e.TTL != 0 {
		stored.expires = now + e.TTL
	}
	return stored
}

// wait waits until a channel is closed, for a time at most. It returns how long to wait after the next failure, which is
// longer: hundreds of writes may wait until the group has removed a dead member, and each of them asks that again.
func waitBackoff(ctx context.Context, changed <-chan struct{}, limit time.Duration) (next time.Duration) {
	timer := time.NewTimer(task.Jitter(limit))
	defer timer.Stop()
	select {
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
	}
	return min(2*limit, max(limit, maxBackoff))
}
