package repair

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// An owner that evicts a written value makes the other owners evict the same version.
// A session would otherwise exist or not depending on the member that is asked.
//
// Loaded values are evicted independently, so a value that its primary has evicted
// may still be in the cache. Exactly one owner, initially the primary, is
// responsible for the event that reports the removal of a value. When that owner
// evicts the value, it hands the responsibility off to another owner that still
// holds the value. It reports the eviction only if there is no such owner.

const (
	// evictionDelay is how long an eviction is queued before it is offered to
	// the other owners. The delay gives a newly written value time to reach
	// them. It ends early once evictionBatch newer evictions are queued.
	evictionDelay = 200 * time.Millisecond
	evictionBatch = 4096
	// maxEvictions limits the length of the queue. Further evictions are not
	// announced, and their events are dropped.
	maxEvictions = 1 << 18
	// evictionRequestBytes is the approximate maximum size of an OpEvicted
	// request.
	evictionRequestBytes = 64 << 10
)

// evictions is the queue of evictions that are waiting to be sent to the other
// owners.
type evictions struct {
	pending atomic.Int64 // number of evictions that are queued or being sent

	mu    sync.Mutex
	queue []store.Eviction

	nonEmpty chan struct{} // signaled when an eviction is queued
	full     chan struct{} // signaled when a batch is full
}

// AnnounceEviction implements [store.Observer.OnEvict].
func (s *Shards) AnnounceEviction(e store.Eviction) bool {
	v := s.local.View.Load()
	if v == nil || v.Alone(s.local.Incarnation) || (!e.Reports && !v.IsWriteReplica(s.local.Incarnation, e.Shard)) {
		return false
	}
	isOther := func(id uint64) bool { return id != s.local.Incarnation }
	if !slices.ContainsFunc(v.WriteReplicaIncarnations(e.Shard), isOther) {
		return false
	}
	e.Key = strings.Clone(e.Key)
	s.queueEviction(e)
	return true
}

func (s *Shards) queueEviction(e store.Eviction) {
	q := &s.evictions
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.pending.Load() >= maxEvictions {
		if e.Reports {
			s.store.DropEvent()
		}
		return
	}
	q.pending.Add(1)
	q.queue = append(q.queue, e)
	signal(q.nonEmpty)
	if len(q.queue) >= evictionBatch {
		signal(q.full)
	}
}

// signal sends on c without blocking.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// runEvictions sends the queued evictions until ctx ends.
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
		s.local.Go(func(ctx context.Context) { s.sendEvictions(ctx, batch) })
	}
}

// sendEvictions sends a batch to the other owners, and reports the events that remain
// with this node.
func (s *Shards) sendEvictions(ctx context.Context, batch []store.Eviction) {
	var written, loaded []store.Eviction
	for _, e := range batch {
		if e.Order.IsWrite() {
			written = append(written, e)
		} else {
			loaded = append(loaded, e)
		}
	}
	var wg sync.WaitGroup
	members := s.peers.Members()
	for _, m := range members {
		wg.Go(func() { s.evictOn(ctx, m, written) })
	}
	for _, m := range members {
		if s.peers.Healthy(m) {
			loaded, _ = s.offerEvictions(ctx, m, loaded)
		}
	}
	wg.Wait()
	for _, e := range slices.Concat(written, loaded) {
		if ns := s.store.NamespaceByID(e.Namespace); ns != nil && e.Order.IsWrite() {
			s.store.EvictVersion(ns, e.Key, e.Order, e.Reports) // A repair may have copied the value back.
		}
		if e.Reports {
			s.store.ReportEviction(e)
		}
	}
	s.evictions.pending.Add(-int64(len(batch)))
}

// evictOn makes m evict written values. It retries until m has left the view or the
// failure detector should have removed it.
func (s *Shards) evictOn(ctx context.Context, m ring.Member, batch []store.Eviction) {
	v := s.local.View.Load()
	var held []store.Eviction
	for _, e := range batch {
		if v.IsWriteReplica(m.Incarnation, e.Shard) {
			held = append(held, e)
		}
	}
	for start := s.local.Clock.Elapsed(); ctx.Err() == nil; task.Sleep(ctx, evictionDelay) {
		if _, ok := s.offerEvictions(ctx, m, held); ok || s.local.Clock.Elapsed()-start > s.local.Timeouts.Failover {
			return
		}
	}
}

// offerEvictions sends m the evictions in the shards that it holds. It returns the
// evictions whose events m did not take over, and reports whether all requests succeeded.
func (s *Shards) offerEvictions(
	ctx context.Context, m ring.Member, batch []store.Eviction,
) (rest []store.Eviction, ok bool) {
	v := s.local.View.Load()
	holds := func(shard int) bool { return v.IsWriteReplica(m.Incarnation, shard) }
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
			return slices.Concat(rest, offered, batch), false
		}
		for i, accepted := range reply.Body {
			if accepted == 0 {
				rest = append(rest, offered[i])
			}
		}
	}
	return rest, true
}

// ServeEvicted handles OpEvicted, which lists values that a peer has evicted.
// This node evicts the written values too. If it still holds a loaded value, it
// becomes responsible for reporting that value's eventual removal. The reply has
// one byte per value, which is 1 if this node took over the responsibility.
func (s *Shards) ServeEvicted(req mux.Request) mux.Reply {
	offered, err := protocol.ReadEvicted(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	accepted := make([]byte, len(offered))
	for i, e := range offered {
		switch ns := s.store.LookupNamespace([]byte(e.Cache)); {
		case ns == nil:
		case e.Order.IsWrite():
			s.store.EvictVersion(ns, e.Key, e.Order, false)
		case s.store.TakeOverEvents(ns, e.Key, e.Order):
			accepted[i] = 1
		}
	}
	return mux.Reply{Body: accepted}
}
