package repair

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	accessReportInterval = 250 * time.Millisecond
	accessSlots          = 1 << 13 // keys that are told of at a time, a power of two
	maxReportedHashes    = 2 * accessSlots
)

// Heat tells the holders of keys what was read. Reads happen where the value is
// near, or else at the primary; the stores of the other holders see none of
// them, and under pressure would let go of what matters most. Keys travel as
// hashes, at most heatSlots of each kind at a time: of two that fall into one
// slot the earlier is told.
type AccessReporter struct {
	shards *Shards
	stored [accessSlots]atomic.Uint64 // hashes of what was read from the store
	near   [accessSlots]atomic.Uint64 // hashes of what was read near, which the own store has not seen either
	dirty  atomic.Bool                // there is something to tell
}

// Note notes a read from the own store.
func (h *AccessReporter) Record(hash uint64) { h.recordIn(&h.stored, hash) }

// NoteNear notes a read of a near value.
func (h *AccessReporter) RecordNear(hash uint64) { h.recordIn(&h.near, hash) }

func (h *AccessReporter) recordIn(slots *[accessSlots]atomic.Uint64, hash uint64) {
	// A slot is written once between two tellings: a cache line that is only read can be everywhere.
	if slot := &slots[hash%accessSlots]; slot.Load() == 0 {
		slot.Store(hash)
		if !h.dirty.Load() {
			h.dirty.Store(true)
		}
	}
}

// run sends the access counts and renewals periodically until ctx ends.
func (h *AccessReporter) run(ctx context.Context) {
	for {
		if task.Sleep(ctx, accessReportInterval); ctx.Err() != nil {
			return
		}
		h.send(func(call func(context.Context)) { h.shards.local.Go(call) })
	}
}

// send sends each owner the renewals and reads of its keys. It passes the calls
// for each owner to start, which runs them concurrently.
func (h *AccessReporter) send(start func(call func(context.Context))) {
	s := h.shards
	v := s.local.View.Load()
	reads := h.takeReads(v) // first, because it can renew entries
	renewals := s.takeRenewals(v)
	if len(reads) == 0 && len(renewals) == 0 {
		return
	}
	for _, m := range s.peers.Members() {
		reads, renewals := reads[m.Incarnation], renewals[m.Incarnation]
		if reads == nil && renewals == nil || !s.peers.Healthy(m) {
			continue
		}
		// Neither call is retried: repair makes up for lost renewals, and a hot key
		// is read again. Renewals go first. Otherwise the access counts would make
		// the peer renew the same entries and send those renewals back.
		start(func(ctx context.Context) {
			if renewals != nil {
				s.peers.CallWithIdleTimeout(ctx, s.local.Timeouts.Attempt, m, mux.Request{Op: protocol.OpRenewals, Body: renewals})
			}
			ctx, cancel := context.WithTimeout(ctx, accessReportInterval)
			defer cancel()
			for part := range slices.Chunk(reads, 8*maxReportedHashes) {
				s.peers.Call(ctx, m, mux.Request{Op: protocol.OpHotKeys, Body: part}, nil)
			}
		})
	}
}

// takeReads returns the hashes of the keys that have been read since the last
// call, for each other owner by incarnation.
func (h *AccessReporter) takeReads(v *cluster.View) map[uint64][]byte {
	if !h.dirty.Swap(false) {
		return nil
	}
	s := h.shards
	byOwner := make(map[uint64][]byte)
	for _, slots := range []*[accessSlots]atomic.Uint64{&h.stored, &h.near} {
		for i := range slots {
			if slots[i].Load() == 0 {
				continue
			}
			hash := slots[i].Swap(0)
			if slots == &h.near {
				s.store.TouchHash(hash)
			}
			for _, owner := range v.WriteReplicaIncarnations(ring.ShardOfHash(hash)) {
				if owner != s.local.Incarnation {
					byOwner[owner] = wire.AppendUint64(byOwner[owner], hash)
				}
			}
		}
	}
	return byOwner
}

// Serve counts as used what a peer saw used.
func (h *AccessReporter) Serve(req mux.Request) mux.Reply {
	r := wire.NewReader(req.Body)
	for range min(r.Len()/8, maxReportedHashes) {
		h.shards.store.TouchHash(r.Uint64())
	}
	return mux.Reply{}
}
