package replication

import (
	"context"
	"math/bits"
	"sync"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// A write counts toward the limit of requests in flight to its primary, also while the primary
// waits for a replica. The writes of one stalled replica could therefore use up that limit, and
// block the writes of all other keys. To prevent that, the second half of the limit is shared
// out among lanes. A lane consists of the requests that wait for the same members.

// laneCalls is the number of requests that a lane may add once half of the limit is in use.
const laneCalls = peer.MaxCallsPerPeer / 16

// A laneKey identifies a lane.
type laneKey struct {
	primary uint64 // incarnation of the member that executes the writes
	// owners is a bit set of all owners of the keys. It is indexed by a member's position in
	// the routing table, modulo 64.
	owners uint64
}

type lane struct {
	slots chan struct{} // has an element for each request in flight
	users int           // requests in flight or waiting; guarded by laneTable.mu
}

// A laneTable holds the lanes that are in use. The zero value is empty.
type laneTable struct {
	mu    sync.Mutex
	lanes map[laneKey]*lane
}

// laneOf returns the lane of a request, or false if the request need not enter a lane. A
// request of a loader is exempt from the limit.
func (wr *Writer) laneOf(ctx context.Context, ns *store.Namespace, to ring.Member, writes []*Write) (laneKey, bool) {
	if wr.peers.HasSpareCalls(to.Incarnation) || peer.ChainFromContext(ctx) != nil {
		return laneKey{}, false
	}
	key := laneKey{primary: to.Incarnation}
	table := wr.local.View.Load().Current
	for _, w := range writes {
		for _, i := range table.Owners(ring.ShardOf(ns.Keyspace, w.Key)) {
			key.owners |= 1 << (i % 64)
		}
	}
	hasReplicas := bits.OnesCount64(key.owners) > 1
	return key, hasReplicas
}

// enter waits until the lane has room for a request, or returns the error of ctx if that ends
// first. Otherwise the caller must call leave when the request has ended.
func (t *laneTable) enter(ctx context.Context, key laneKey) (leave func(), err error) {
	l := t.use(key)
	select {
	case l.slots <- struct{}{}:
	case <-ctx.Done():
		t.release(key)
		return nil, ctx.Err()
	}
	return func() {
		<-l.slots
		t.release(key)
	}, nil
}

// use returns the lane for key, which exists until the matching call of release.
func (t *laneTable) use(key laneKey) *lane {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.lanes == nil {
		t.lanes = make(map[laneKey]*lane)
	}
	l := t.lanes[key]
	if l == nil {
		l = &lane{slots: make(chan struct{}, laneCalls)}
		t.lanes[key] = l
	}
	l.users++
	return l
}

func (t *laneTable) release(key laneKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.lanes[key]
	l.users--
	if l.users == 0 {
		delete(t.lanes, key)
	}
}
