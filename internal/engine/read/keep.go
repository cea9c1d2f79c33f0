package read

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// When a hot key is written, many callers miss at once. The first caller fetches the key
// and adds it to the near cache before the other callers are woken, so that one request
// and one decoding serve them all. They receive the value only through an ordinary hit,
// because the request was sent before their calls began.

// ErrLookAgain means that a concurrent read has brought the key into this process. The
// caller must repeat its read, starting with the near cache.
var ErrLookAgain = errors.New("peercache: key was fetched by a concurrent read")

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

// fetchAndKeep is like fetchFromOwners, but also keeps the result in this process if
// possible. shared reports whether several callers may receive the result. kept
// reports whether this process can now answer the read from its own memory.
func (rd *Reader) fetchAndKeep(ctx context.Context, s query, shared bool) (r Result, kept bool) {
	var ticket Ticket
	if s.near != nil {
		ticket = s.near.Ticket(s.key)
	}
	v, tagEpoch := rd.local.View.Load(), rd.store.Tags.Epoch()
	r = rd.fetchFromOwners(ctx, s)
	if r.Err != nil || rd.local.View.Load().RecentlyHealed(s.shard, rd.local.Pauses.CoarseNow()) {
		return r, false
	}
	r.TagEpoch = tagEpoch
	stored := rd.storeFill(v, s.ns, s.key, &r.Entry)
	worthOffering := stored || r.Lease != nil || shared
	if s.near == nil || !worthOffering {
		return r, stored
	}
	if stored { // Storing the entry has invalidated the ticket.
		ticket = s.near.Ticket(s.key)
		r.Lease = nil
		if !ticket.Owned {
			return r, true
		}
	}
	r, added := s.near.Offer(s.key, r, ticket)
	return r, stored || added
}

// storeFill stores a loaded entry that this node has fetched in view v, if this node is a
// replica of the key. Otherwise it would fetch the key again and again until the primary
// sends its next batch of fills. It reports whether the store has the entry.
func (rd *Reader) storeFill(v *cluster.View, ns *store.Namespace, key string, e *protocol.Entry) bool {
	isFill := !e.Version().IsZero() && !e.Order.IsWrite() && !e.Order.IsRefresh()
	if !isFill || !rd.shards.OwnsSynced(ring.ShardOf(ns.Keyspace, key)) || rd.local.View.Load() != v {
		return false
	}
	expired := e.Expires != 0 && e.Expires <= rd.local.Clock.Elapsed()
	if expired || !rd.store.IsHit(e, false) {
		return false // The primary has not stored the entry either, or it is stale.
	}
	_, stored, _ := rd.store.Apply(ns, key, *e, store.FromRequest)
	return stored
}
