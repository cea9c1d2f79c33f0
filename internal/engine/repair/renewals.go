package repair

import (
	"context"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A read of an entry with an idle TTL renews the entry, which extends its
// expiry on the owner that serves the read. The other owners must renew the
// entry too, or they would expire it while it is in use.
//
// A renewal names the cache and the key. A hash would be shorter, but an end user
// could choose a key with the same hash, and read it to keep another entry alive.
//
// Renewals are replicated asynchronously, in batches. Each shard's batch takes
// a sequence number, as a write does. An owner that misses a batch because of a
// pause, a partition or a restart therefore has a gap in its version vector.
// The resulting repair transfers the current expiry times.

// maxRenewalBytes limits the encoded size of the queued renewals, which can exceed it
// by one key. Further renewals reach the other owners through repair. A request holds
// at most the whole queue, so the limit must be well below the maximum message size.
const maxRenewalBytes = 4 << 20

// renewals collects the TTL renewals made since the last batch was sent. The
// zero value is ready to use.
type renewals struct {
	mu         sync.Mutex
	keys       map[int]protocol.RenewedKeys // by shard
	bytes      int                          // total length of keys
	incomplete protocol.ShardSet            // shards with dropped renewals
}

// RecordRenewal records that a read has renewed the entry of a key. It is called
// with the entry's lock held, and does not retain key.
func (s *Shards) RecordRenewal(shard int, cache string, key []byte) {
	r := &s.renewals
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.keys == nil {
		r.keys = make(map[int]protocol.RenewedKeys)
	}
	keys := r.keys[shard]
	if r.bytes < maxRenewalBytes {
		keys = keys.Add(cache, key)
		r.bytes += len(keys) - len(r.keys[shard])
	} else {
		r.incomplete.Add(shard)
	}
	// An incomplete shard needs a batch even if it has no keys.
	r.keys[shard] = keys
}

// takeRenewals empties the queue of TTL renewals and assigns a sequence number
// to each shard's batch. It returns the batches to send to each of the
// other owners, keyed by the owner's incarnation.
func (s *Shards) takeRenewals(v *cluster.View) map[uint64][]protocol.Renewals {
	r := &s.renewals
	r.mu.Lock()
	byShard := r.keys
	incomplete := r.incomplete
	r.keys = nil
	r.bytes = 0
	r.incomplete = protocol.ShardSet{}
	r.mu.Unlock()

	byOwner := make(map[uint64][]protocol.Renewals)
	for shard, keys := range byShard {
		batch := protocol.Renewals{Shard: shard, Seq: s.store.Vectors.NextSeq(shard), Keys: keys}
		if incomplete.Has(shard) {
			// Omit the sequence number, so that the receivers see a gap and run
			// a repair.
			batch.Seq = 0
		}
		for _, owner := range v.WriteReplicaIncarnations(shard) {
			if owner != s.local.Incarnation {
				byOwner[owner] = append(byOwner[owner], batch)
			}
		}
	}
	return byOwner
}

// sendRenewals makes one attempt to send batches to m. Anti-entropy makes up for a
// failure.
func (s *Shards) sendRenewals(ctx context.Context, m ring.Member, batches []protocol.Renewals) {
	req := mux.Request{Op: protocol.OpRenewals}
	for _, b := range batches {
		req.Body = b.Append(req.Body)
	}
	reply, err := s.peers.Call(ctx, m, req, peer.Wait{Limit: s.local.Timeouts.Attempt})
	if err != nil || reply.Code != protocol.ReplyOK {
		return
	}
	for _, b := range batches {
		s.store.Vectors.MarkDelivered(b.Shard, m.Incarnation, version.Span{First: b.Seq, Last: b.Seq})
	}
}

// ServeRenewals handles OpRenewals. It extends the expiry of the entries that
// were read on another owner.
func (s *Shards) ServeRenewals(from mux.Identity, req mux.Request) mux.Reply {
	batches, err := protocol.ReadRenewals(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	for _, batch := range batches {
		dropped := s.store.Vectors.DropCount(batch.Shard)
		complete := s.Holds(batch.Shard)
		synced := s.Synced(batch.Shard)
		// ReadRenewals has validated the keys.
		_ = batch.Keys.Each(func(cache, key []byte) {
			// If an entry is missing from a synced shard, it was evicted and
			// needs no renewal. If it has expired or has not been transferred
			// yet, leave a gap in the version vector so that repair fetches it.
			renewed, expired := s.store.Renew(cache, key)
			complete = complete && !expired && (renewed || synced)
		})
		if complete {
			s.store.Vectors.Record(batch.Shard, dropped, from.Incarnation, batch.Seq)
		} else {
			s.RepairFrom(from.Incarnation, batch.Shard)
		}
		if req.Fields.Digest != s.local.View.Load().Digest {
			s.store.Vectors.Touch(batch.Shard)
		}
	}
	return mux.Reply{}
}

// FlushReads sends the pending renewals and recorded reads, and waits for the
// responses until ctx ends. A node calls it before it leaves the cluster.
func (s *Shards) FlushReads(ctx context.Context) {
	var calls sync.WaitGroup
	s.Accesses.send(true, func(call func(context.Context)) { calls.Go(func() { call(ctx) }) })
	calls.Wait()
}
