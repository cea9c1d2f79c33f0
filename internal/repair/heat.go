package repair

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/local"
	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/task"
	"github.com/peercache/peercache/internal/wire"
)

const (
	heatEvery = 250 * time.Millisecond
	heatSlots = 1 << 13 // keys that are told of at a time, a power of two
	mostHot   = 2 * heatSlots
	// mostRenewed bounds the keys that are told of at a time because they live on. Others are told
	// when they have been read for some time more.
	mostRenewed = 1 << 17
)

// Heat tells the holders of keys what was read. Reads happen where the value is
// near, or else at the primary; the stores of the other holders see none of
// them, and under pressure would let go of what matters most. Keys travel as
// hashes, at most heatSlots of each kind at a time: of two that fall into one
// slot the earlier is told.
type Heat struct {
	local  *local.Member
	store  *store.Store
	peers  *peer.Pool
	stored [heatSlots]atomic.Uint64 // hashes of what was read from the store
	near   [heatSlots]atomic.Uint64 // hashes of what was read near, which the own store has not seen either
	noted  atomic.Bool              // there is something to tell

	mu      sync.Mutex
	renewed []uint64 // guarded by mu; hashes of keys that live on here because they were read
}

// Note notes a read from the own store.
func (h *Heat) Note(hash uint64) { h.noteIn(&h.stored, hash) }

// NoteNear notes a read of a near value.
func (h *Heat) NoteNear(hash uint64) { h.noteIn(&h.near, hash) }

func (h *Heat) noteIn(slots *[heatSlots]atomic.Uint64, hash uint64) {
	// A slot is written once between two tellings: a cache line that is only read can be everywhere.
	if slot := &slots[hash%heatSlots]; slot.Load() == 0 {
		slot.Store(hash)
		if !h.noted.Load() {
			h.noted.Store(true)
		}
	}
}

// NoteRenewed notes that a key lives on because it was read: the other holders must not let it
// expire either.
func (h *Heat) NoteRenewed(hash uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.renewed) < mostRenewed {
		h.renewed = append(h.renewed, hash)
	}
	h.noted.Store(true)
}

// run tells the others now and then until ctx ends.
func (h *Heat) run(ctx context.Context) {
	for {
		task.Sleep(ctx, heatEvery)
		if ctx.Err() != nil {
			return
		}
		if h.noted.Swap(false) {
			h.tell(ctx)
		}
	}
}

// tell sends each holder what of its keys was read here.
func (h *Heat) tell(ctx context.Context) {
	v := h.local.View.Load()
	byHolder := make(map[uint64][]byte)
	add := func(hash uint64) {
		for _, incarnation := range v.HolderIncarnations(ring.ShardOfHash(hash)) {
			if incarnation != h.local.Incarnation {
				byHolder[incarnation] = wire.AppendUint64(byHolder[incarnation], hash)
			}
		}
	}
	gather := func(slots *[heatSlots]atomic.Uint64, self bool) {
		for i := range slots {
			if slots[i].Load() == 0 {
				continue
			}
			hash := slots[i].Swap(0)
			if self {
				h.store.LRU.TouchHash(hash)
			}
			add(hash)
		}
	}
	gather(&h.stored, false)
	gather(&h.near, true)
	h.mu.Lock()
	renewed := h.renewed
	h.renewed = nil
	h.mu.Unlock()
	for _, hash := range renewed {
		add(hash)
	}
	for incarnation, hashes := range byHolder {
		m, ok := v.Find(incarnation)
		if !ok || !h.peers.Healthy(m.Member) {
			continue
		}
		h.local.Go(func(context.Context) {
			ctx, cancel := context.WithTimeout(ctx, heatEvery)
			defer cancel()
			for part := range slices.Chunk(hashes, 8*mostHot) {
				h.peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpHot, Body: part}, nil) // what is lost is read again if it is hot
			}
		})
	}
}

// Serve counts as used what a peer saw used.
func (h *Heat) Serve(req mux.Request) mux.Reply {
	r := wire.NewReader(req.Body)
	for range min(r.Len()/8, mostHot) {
		h.store.LRU.TouchHash(r.Uint64())
	}
	return mux.Reply{}
}
