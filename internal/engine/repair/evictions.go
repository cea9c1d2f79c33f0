package repair

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// Each owner evicts independently, so a value that its primary has evicted may
// still be in the cache. Exactly one owner, initially the primary, is
// responsible for the event that reports the removal of a value. When that
// owner evicts the value, it hands the responsibility off to another owner that
// still holds the value. It reports the eviction only if there is no such
// owner.

const (
	// evictionDelay is how long an eviction is queued before it is offered to
	// the other owners. The delay gives a newly written value time to reach
	// them. It ends early once evictionBatch newer evictions are queued.
	evictionDelay = 200 * time.Millisecond
	evictionBatch = 4096
	// maxEvictions limits the length of the queue. The events for further
	// evictions are dropped.
	maxEvictions = 1 << 16
	// evictionRequestBytes is the approximate maximum size of an OpEvicted
	// request.
	evictionRequestBytes = 64 << 10
)

// evictions is the queue of evictions that are waiting to be handed off to
// another owner.
type evictions struct {
	mu    sync.Mutex
	queue []store.Eviction

	nonEmpty chan struct{} // signaled when an eviction is queued
	full     chan struct{} // signaled when a batch is full
}

// HandOffEviction queues an eviction that this node would have to report, so
// that another owner that still holds the value can take over the reporting. It
// returns false if the shard has no other owner. It is called with the entry's
// lock held.
func (s *Shards) HandOffEviction(e store.Eviction) bool {
	isOther := func(id uint64) bool { return id != s.local.Incarnation }
	if !slices.ContainsFunc(s.local.View.Load().WriteReplicaIncarnations(e.Shard), isOther) {
		return false
	}
	q := &s.evictions
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.queue) == maxEvictions {
		s.store.DropEvent()
		return true
	}
	q.queue = append(q.queue, e)
	signal(q.nonEmpty)
	if len(q.queue) >= evictionBatch {
		signal(q.full)
	}
	return true
}

// signal sends on c without blocking.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// runEvictions hands off or reports the queued evictions until ctx ends.
func (s *Shards) runEvictions(ctx context.Context) {
	q := &s.evictions
	for {
		select {
		case <-q.nonEmpty:
		case <-ctx.Done():
			return
		}
		q.mu.Lock()
		batch := q.queue
		q.queue = nil
		select {
		case <-q.full: // Discard a stale signal for the batch that was just taken.
		default:
		}
		q.mu.Unlock()
		select {
		case <-time.After(evictionDelay):
		case <-q.full:
		case <-ctx.Done():
			return
		}
		v := s.local.View.Load()
		for _, m := range s.peers.Members() {
			if s.peers.Healthy(m) {
				holds := func(shard int) bool { return v.IsWriteReplica(m.Incarnation, shard) }
				batch = s.offerEvictions(ctx, m, batch, holds)
			}
		}
		for _, e := range batch {
			s.store.ReportEviction(e)
		}
	}
}

// offerEvictions asks the member m to take over the reporting of the evictions
// in the shards that it holds. It returns the evictions that m did not take
// over.
func (s *Shards) offerEvictions(
	ctx context.Context, m ring.Member, batch []store.Eviction, holds func(shard int) bool,
) (rest []store.Eviction) {
	for len(batch) > 0 {
		var body []byte
		var offered []store.Eviction
		for ; len(batch) > 0 && len(body) < evictionRequestBytes; batch = batch[1:] {
			if ns := s.store.NamespaceByID(batch[0].Namespace); ns != nil && holds(batch[0].Shard) {
				body = (&protocol.Evicted{Cache: ns.Name, Key: batch[0].Key, Order: batch[0].Order}).Append(body)
				offered = append(offered, batch[0])
			} else {
				rest = append(rest, batch[0])
			}
		}
		if len(offered) == 0 {
			break
		}
		req := mux.Request{Op: protocol.OpEvicted, Body: body}
		reply, err := s.peers.Call(ctx, m, req, peer.Wait{Limit: s.local.Timeouts.Attempt})
		if err != nil || reply.Code != protocol.ReplyOK || len(reply.Body) != len(offered) {
			return slices.Concat(rest, offered, batch)
		}
		for i, accepted := range reply.Body {
			if accepted == 0 {
				rest = append(rest, offered[i])
			}
		}
	}
	return rest
}

// ServeEvicted handles OpEvicted, which lists values that a peer has evicted.
// If this node still holds one of the values, it becomes responsible for
// reporting that value's eventual removal. The reply has one byte per value,
// which is 1 if this node took over the responsibility.
func (s *Shards) ServeEvicted(req mux.Request) mux.Reply {
	offered, err := protocol.ReadEvicted(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	accepted := make([]byte, len(offered))
	for i, e := range offered {
		if ns := s.store.LookupNamespace([]byte(e.Cache)); ns != nil && s.store.TakeOverEvents(ns, e.Key, e.Order) {
			accepted[i] = 1
		}
	}
	return mux.Reply{Body: accepted}
}
