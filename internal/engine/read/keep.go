package read

import (
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
)

// When a hot key is written, many callers miss at once. The first caller fetches the key
// and adds it to the near cache before the other callers are woken, so that one request
// and one decoding serve them all. They receive the value only through an ordinary hit,
// because the request was sent before their calls began.

// A NearCache is the near cache of a caller of Find.
type NearCache interface {
	// Ticket must be called before the read whose result is passed to Offer.
	Ticket(key string) Ticket
	// Offer decodes r and tries to add it to the near cache. It returns r with the fields
	// Decoded and SkipNear updated, and reports whether the near cache has added r.
	Offer(key string, r Result, t Ticket) (_ Result, added bool)
}

// A Ticket records the state before a read, so that a result that is outdated by the time
// it arrives is not added to the near cache.
type Ticket struct {
	Hash, Generation uint64 // of the key in the near cache
	Owned            bool   // whether this node is a synced owner of the key
	Start            time.Duration
}

// finishShared keeps the result *r of a shared request in this process if possible, and then lets
// the queued reads continue.
func (rd *Reader) finishShared(s *spec, shared *sharedRequest, r *Result) {
	kept := false
	defer func() { rd.coalescer.finish(shared, r, kept) }()
	if !r.isConclusive() || rd.isRecentlyHealed(shared.shard) {
		return
	}
	kept = r.stored
	// Offer also decodes the value, so a cohort gains from it even if the near cache cannot keep
	// the value. Each of its reads would otherwise decode the value again.
	worthOffering := r.stored || r.Lease != nil || shared.cohort != nil
	if s.Near == nil || !worthOffering {
		return
	}
	if r.stored {
		// Storing the entry has invalidated the ticket. The store now invalidates the near copy
		// on every write, so a lease would only make the copy expire.
		shared.ticket = s.Near.Ticket(shared.key.key)
		r.Lease = nil
		if !shared.ticket.Owned {
			return
		}
	}
	r.TagEpoch = s.tagEpoch
	var added bool
	if shared.cohort == nil {
		*r, added = s.Near.Offer(shared.key.key, *r, shared.ticket)
	} else {
		*r, added = rd.offerForCohort(s.Near, shared.key.cacheKey, *r, shared.ticket)
	}
	kept = kept || added
}

// offerForCohort stops waiting for Offer when the node closes. The application's codec
// may block, and a cohort's request runs on a goroutine that Node.Close waits for.
func (rd *Reader) offerForCohort(near NearCache, k cacheKey, r Result, t Ticket) (_ Result, added bool) {
	var offered Result
	done := task.Call(rd.local.Callbacks, task.Func{Name: "the Codec", Cache: k.ns.Name}, func() (added bool) {
		task.GrowStack()
		offered, added = near.Offer(k.key, r, t)
		return added
	}, rd.local.LogPanic)
	outcome, ok := task.Await(rd.local.Ctx, done, 0)
	switch {
	case !ok:
		return Result{Err: protocol.ErrClosed}, false
	case outcome.Panicked != nil:
		return r, false
	}
	return offered, outcome.V
}

// acceptAnswer takes the steps that follow an owner's answer r for key, on the fast path and in a
// fetch. v is the view in which the owner was asked, and request is the request for a lease.
func (rd *Reader) acceptAnswer(v *cluster.View, ns *store.Namespace, key string, request lease.Request, r *Result) {
	r.Lease = rd.leases.Accept(request, r.grant)
	r.stored = rd.storeFill(v, ns, key, &r.Entry)
}

// storeFill stores a loaded entry that this node has fetched in view v, if this node is a
// replica of the key. Otherwise it would fetch the key again and again until the primary
// sends its next batch of fills. It reports whether the store has the entry.
func (rd *Reader) storeFill(v *cluster.View, ns *store.Namespace, key string, e *protocol.Entry) bool {
	isFill := !e.Version().IsZero() && !e.Order.IsWrite() && !e.Order.IsRefresh()
	if !isFill {
		return false
	}
	shard := ring.ShardOf(ns.Keyspace, key)
	if !rd.shards.OwnsSynced(shard) || rd.local.View.Load() != v || rd.isRecentlyHealed(shard) {
		return false
	}
	expired := e.Expires != 0 && e.Expires <= rd.local.Clock.Elapsed()
	if expired || !rd.store.IsHit(e, false) {
		return false // The primary has not stored the entry either, or it is stale.
	}
	_, stored, _ := rd.store.Apply(ns, key, *e, store.FromRequest)
	return stored
}
