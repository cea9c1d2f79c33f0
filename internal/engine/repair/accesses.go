package repair

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	accessReportInterval = 250 * time.Millisecond
	// accessSlots is the number of key hashes per table of an AccessReporter.
	// It must be a power of two.
	accessSlots       = 1 << 13
	maxReportedHashes = 2 * accessSlots
	// sampledHashes is the number of hashes per report that a member applies
	// while its store is far from evicting entries.
	sampledHashes = 512
)

// An AccessReporter periodically reports recently read keys to their replicas.
// Reads are served by a near cache or the primary, so without these reports the
// replicas would consider hot entries unused and evict them.
//
// Keys are recorded as hashes in fixed-size tables. If two keys map to the same
// slot within one interval, only the first is reported.
type AccessReporter struct {
	shards *Shards
	// stored holds the hashes of keys read from the local store.
	stored [accessSlots]atomic.Uint64
	// near holds the hashes of keys read from the near cache. These reads
	// bypass the local store, so they must be reported to it as well as to the
	// replicas.
	near [accessSlots]atomic.Uint64
	// dirty is true if a slot has been set since the last report.
	dirty atomic.Bool
}

// Record records a read from the local store. hash is the key's ring hash.
func (h *AccessReporter) Record(hash uint64) { h.recordIn(&h.stored, hash) }

// RecordNear records a read from the near cache. hash is the key's ring hash.
func (h *AccessReporter) RecordNear(hash uint64) { h.recordIn(&h.near, hash) }

func (h *AccessReporter) recordIn(slots *[accessSlots]atomic.Uint64, hash uint64) {
	// Write each slot at most once per interval, so that its cache line can
	// stay shared between CPUs.
	if slot := &slots[hash%accessSlots]; slot.Load() == 0 {
		slot.Store(hash)
		if !h.dirty.Load() {
			h.dirty.Store(true)
		}
	}
}

// run periodically sends the recorded reads and TTL renewals to the keys'
// owners, until ctx ends.
func (h *AccessReporter) run(ctx context.Context) {
	for {
		if h.shards.local.Pauses.Beat.Sleep(ctx, accessReportInterval); ctx.Err() != nil {
			return
		}
		h.send(func(call func(context.Context)) { h.shards.local.Go(call) })
	}
}

// send sends each owner the TTL renewals and recorded reads for the keys that
// it owns. The start callback is called once per owner with a function that
// makes the requests, and must run that function on another goroutine.
func (h *AccessReporter) send(start func(call func(context.Context))) {
	s := h.shards
	v := s.local.View.Load()
	// Collect the reads before the TTL renewals, because counting a read can
	// renew its entry.
	reads := h.takeReads(v)
	renewals := s.takeRenewals(v)
	if len(reads) == 0 && len(renewals) == 0 {
		return
	}
	for _, m := range s.peers.Members() {
		reads, renewals := reads[m.Incarnation], renewals[m.Incarnation]
		if reads == nil && renewals == nil || !s.peers.Healthy(m) {
			continue
		}
		// Neither call is retried, because repair makes up for lost renewals
		// and a hot key will be reported again. Renewals are sent first.
		// Otherwise the reported reads would make the peer renew the same
		// entries and send those renewals back.
		start(func(ctx context.Context) {
			if renewals != nil {
				req := mux.Request{Op: protocol.OpRenewals, Body: renewals}
				s.peers.Call(ctx, m, req, peer.Wait{Limit: s.local.Timeouts.Attempt})
			}
			for part := range slices.Chunk(reads, 8*maxReportedHashes) {
				req := mux.Request{Op: protocol.OpHotKeys, Body: part}
				if _, err := s.peers.Call(ctx, m, req, peer.Wait{Limit: accessReportInterval}); err != nil {
					return
				}
			}
		})
	}
}

// takeReads resets the tables and returns the encoded key hashes to send to
// each other owner, by incarnation. It also counts near cache reads as accesses
// in the local store.
func (h *AccessReporter) takeReads(v *cluster.View) map[uint64][]byte {
	if !h.dirty.Swap(false) {
		return nil
	}
	s := h.shards
	byOwner := make(map[uint64][]byte)
	var owners []uint64
	for _, slots := range []*[accessSlots]atomic.Uint64{&h.stored, &h.near} {
		for i := range slots {
			if slots[i].Load() == 0 {
				continue
			}
			hash := slots[i].Swap(0)
			owners = v.AppendWriteReplicaIncarnations(owners[:0], ring.ShardOfHash(hash))
			for _, owner := range owners {
				if owner != s.local.Incarnation {
					byOwner[owner] = wire.AppendUint64(byOwner[owner], hash)
				} else if slots == &h.near {
					s.store.TouchHash(hash)
				}
			}
		}
	}
	return byOwner
}

// Serve handles OpHotKeys. It marks the keys that a peer has reported as
// recently used in the local store.
//
// Each key costs a lookup, and a busy peer reports tens of thousands of keys per
// second. While the store is far from full, Serve applies only a sample of a
// large report, because no eviction depends on the result yet.
func (h *AccessReporter) Serve(req mux.Request) mux.Reply {
	hashes := req.Body[:8*min(len(req.Body)/8, maxReportedHashes)]
	if excess := len(hashes)/8 - sampledHashes; excess > 0 && h.shards.store.Entries.IsFarFromFull() {
		hashes = hashes[8*rand.N(excess+1):][:8*sampledHashes]
	}
	for r := wire.NewReader(hashes); r.Len() > 0; {
		h.shards.store.TouchHash(r.Uint64())
	}
	return mux.Reply{}
}
