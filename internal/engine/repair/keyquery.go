package repair

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
)

// After a change of view, a primary queries other members before each load. A new cluster
// starts many loads at once, and the members know almost none of the keys. The primary
// therefore first asks in batches which keys a member knows, and fetches only these keys
// individually.
//
// No key joins a batch that has already been sent, so the answer is as recent as the
// answer to a request for that key alone.

const (
	// maxQueryDelay is how long a batch waits for the reply to the previous batch.
	maxQueryDelay = time.Millisecond
	// maxQueryBytes is the total length of the keys at which a batch is full.
	maxQueryBytes = 16 << 10
)

// keyQueries holds the batches of a node. The zero value is ready to use.
type keyQueries struct {
	mu     sync.Mutex
	latest map[queryTarget]*keyQuery // newest batch of each target, until it has ended
}

type queryTarget struct {
	member uint64 // incarnation
	ns     *store.Namespace
}

// A keyQuery is a batch of keys for one member.
type keyQuery struct {
	// These fields are guarded by keyQueries.mu, and do not change once sent is set.
	keys []protocol.QueriedKey
	size int // total length of the keys
	sent bool

	done  chan struct{}
	known []byte // reply, or nil if the request has failed; read-only once done is closed
}

// filterSources returns the members from which this node must fetch key before it loads
// the key. It returns nil if no member knows the key. Otherwise it returns every member
// that has replied, because a member without the key may have a watermark which shows that
// the key was deleted. It overwrites members.
func (s *Shards) filterSources(
	ctx context.Context, members []ring.Member, ns *store.Namespace, key string,
) []ring.Member {
	type position struct {
		batch *keyQuery
		index int
	}
	queried := protocol.QueriedKey{Key: key, ClearWatermark: s.store.ClearWatermark(ns, ring.ShardOf(ns.Keyspace, key))}
	positions := make([]position, len(members))
	for i, m := range members {
		positions[i].batch, positions[i].index = s.enqueueQuery(m, ns, queried)
	}
	responded := members[:0]
	known := false
	for i, p := range positions {
		select {
		case <-p.batch.done:
		case <-ctx.Done():
			return nil
		}
		if p.batch.known != nil {
			responded = append(responded, members[i])
			known = known || p.batch.known[p.index] != 0
		}
	}
	if !known {
		return nil
	}
	return responded
}

// enqueueQuery adds key to the next batch for m, and returns its index in that batch.
func (s *Shards) enqueueQuery(m ring.Member, ns *store.Namespace, key protocol.QueriedKey) (q *keyQuery, index int) {
	qs := &s.queries
	target := queryTarget{m.Incarnation, ns}
	qs.mu.Lock()
	defer qs.mu.Unlock()
	if qs.latest == nil {
		qs.latest = make(map[queryTarget]*keyQuery)
	}
	q = qs.latest[target]
	if q == nil || q.sent || len(q.keys) == protocol.MaxQueriedKeys || q.size >= maxQueryBytes {
		previous := q
		next := &keyQuery{done: make(chan struct{})}
		if !s.local.Go(func(ctx context.Context) { s.runQuery(ctx, m, ns, previous, next) }) {
			close(next.done)
			return next, 0
		}
		q = next
		qs.latest[target] = next
	}
	q.keys = append(q.keys, key)
	q.size += len(key.Key)
	return q, len(q.keys) - 1
}

// runQuery sends the batch q to m. previous is the batch that was still in progress when
// q was created, or nil.
func (s *Shards) runQuery(ctx context.Context, m ring.Member, ns *store.Namespace, previous, q *keyQuery) {
	qs := &s.queries
	target := queryTarget{m.Incarnation, ns}
	if previous != nil {
		task.SleepOr(ctx, maxQueryDelay, previous.done)
	}
	qs.mu.Lock()
	q.sent = true
	qs.mu.Unlock()

	q.known = s.callQuery(ctx, m, ns, q.keys)

	qs.mu.Lock()
	defer qs.mu.Unlock()
	if qs.latest[target] == q {
		delete(qs.latest, target)
	}
	close(q.done)
}

// callQuery asks m which of the keys it knows. It returns the reply, or nil if m is
// unhealthy or does not respond.
func (s *Shards) callQuery(ctx context.Context, m ring.Member, ns *store.Namespace, keys []protocol.QueriedKey) []byte {
	if !s.peers.Healthy(m) {
		return nil
	}
	q := &protocol.KeyQuery{Cache: ns.Name, Keys: keys}
	reply, err := s.peers.Call(ctx, m, mux.Request{Op: protocol.OpQueryKeys, Body: q.Encode()}, s.peers.Brief())
	if err != nil || reply.Code != protocol.ReplyOK || len(reply.Body) != len(q.Keys) {
		return nil
	}
	// Either node may have missed deletions of tags. A failure does not affect the answer.
	s.shareTagWatermarksFor(ctx, m, ns)
	_ = s.CatchUpTags(ctx, m, reply.Fields.TagSeq)
	return reply.Body
}
