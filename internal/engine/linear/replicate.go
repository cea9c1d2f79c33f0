package linear

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

var (
	// errNotPrimary means that the epoch in which this member was the key's
	// primary has ended.
	errNotPrimary  = errors.New("peercache: member is not the key's primary")
	errReplicaFull = errors.New("peercache: replica has reached its memory limit")
)

// replicate sends a pending entry from the primary to all write replicas,
// retrying until each has acknowledged it, and then commits it. The key lock
// must be held.
//
// It returns errNotPrimary when the entry's epoch ends, because another member
// may be the primary from then on. The entry then stays pending until
// [Caches.committedEntry] completes the write.
func (l *Caches) replicate(ctx context.Context, sh *shard, shardID int, e *entry) error {
	acked, backoff := make(map[uint64]bool), task.Backoff{Min: minBackoff, Max: maxBackoff}
	for first := true; ctx.Err() == nil; first = false {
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
				task.SleepOr(ctx, task.Jitter(backoff.Next()), changed)
				continue
			}
			if l.commit(sh, p, e) {
				return nil
			}
			continue // The placement has changed, so recompute the write replicas.
		}
		newAcks, full := l.sendToReplicas(ctx, p, missing, e, first)
		for _, m := range newAcks {
			acked[m.Incarnation] = true
		}
		if full {
			return errReplicaFull
		}
		if len(newAcks) < len(missing) {
			l.Group.Renew()
			task.SleepOr(ctx, task.Jitter(backoff.Next()), changed)
		}
	}
	return ctx.Err()
}

// commit marks e as committed and queues notifications for the replicas. It
// returns false if the shard has moved on from the epoch of p. The write
// replicas were computed from p, so they may have changed in that case.
func (l *Caches) commit(sh *shard, p *placement, e *entry) bool {
	sh.mu.Lock()
	if sh.epochIn(p.Generation) != p.epochNumber() {
		sh.mu.Unlock()
		return false
	}
	l.markCommitted(sh, e.CacheKey, e.Stamp)
	// Invalidate the load in flight, since its value would be older than this
	// write.
	if f := sh.loadsByKey[e.CacheKey]; f != nil && f.id != e.OpID {
		delete(sh.loadsByKey, e.CacheKey)
	}
	sh.mu.Unlock()
	l.commits.add(p, shardOf(e.CacheKey), protocol.Commit{CacheKey: e.CacheKey, Stamp: e.Stamp}, l.Incarnation)
	return true
}

// replicateRequest returns the request that sends e to a write replica. The key
// lock must be held, so that later entries of the key are above the horizon.
func (l *Caches) replicateRequest(p *placement, e *entry) protocol.ReplicateRequest {
	sh := &l.shards[shardOf(e.CacheKey)]
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return protocol.ReplicateRequest{
		Generation: p.Generation,
		Epoch:      p.epochNumber(),
		Final:      e.final,
		Horizon:    version.InEpoch(p.Founded, p.epochNumber(), sh.maxVersionTime),
		Entry:      e.toWire(l.Clock.Elapsed()),
	}
}

// sendToReplicas sends e to the given members in parallel. It returns the
// members that acknowledged it, and reports whether any member rejected it for
// lack of memory. The first attempt of a Touch omits the value.
func (l *Caches) sendToReplicas(
	ctx context.Context, p *placement, to []ring.Member, e *entry, first bool,
) (acked []ring.Member, full bool) {
	q := l.replicateRequest(p, e)
	if first && e.touched && e.previous != nil {
		q.Base, q.Entry.Value = e.previous.Stamp.Version, nil
	}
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
		case err != nil || ack.Epoch != q.Epoch || ack.Stale:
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

// call sends a request to a member. Error replies are returned as errors. A member
// that is slow but not silent gets up to Config.Timeout, because a retry would be no
// faster, unless a new epoch begins or the quorum is lost.
func (l *Caches) call(ctx context.Context, to ring.Member, op uint8, body []byte) (mux.Reply, error) {
	p := l.placement.Load()
	reply, err := l.Call(ctx, to, mux.Request{Op: op, Body: body}, peer.Wait{
		Silence:  callTimeout,
		Limit:    l.Timeout,
		Obsolete: func() bool { return l.epochOf(l.placement.Load()) != l.epochOf(p) || l.Group.QuorumLost() },
	})
	switch {
	case peer.GaveUp(err):
		err = fmt.Errorf("no response from %s: %w", to, context.DeadlineExceeded)
	case err == nil && reply.Code != protocol.ReplyOK:
		err = protocol.ErrorFromReply(reply.Code, reply.Body)
	}
	return reply, err
}

// toWire returns the wire form of e, in which the local expiry time is replaced
// by the remaining TTL.
func (e *entry) toWire(now time.Duration) protocol.LinearEntry {
	sent := e.LinearEntry
	if e.expires != 0 {
		sent.TTL = max(e.expires-now, expiredTTL)
	}
	return sent
}

// expiredTTL is the TTL sent for an entry that has already expired, since a TTL
// of 0 means no expiry.
const expiredTTL = time.Nanosecond

// fromWire converts a received entry to its stored form, in which the TTL is
// replaced by an expiry time on the local clock.
func fromWire(e protocol.LinearEntry, now time.Duration) *entry {
	stored := &entry{LinearEntry: e, storedAt: now}
	if e.TTL == expiredTTL {
		stored.expires = max(now, 1)
	} else if e.TTL != 0 {
		stored.expires = now + e.TTL
	}
	return stored
}
