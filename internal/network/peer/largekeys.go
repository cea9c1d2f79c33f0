package peer

import (
	"sync/atomic"
	"time"
)

// A request goes straight to the connection for bulk only if that received something within largeLately. Such a request
// is not hedged, so the peer must be known to be alive.
const bulkActiveWindow = 10 * time.Millisecond

// largeKeys are hashes of keys of which a peer gave large values. A key takes the slot of an earlier one.
type largeKeys [1024]atomic.Uint32

func (l *largeKeys) slot(hash uint64) (slot *atomic.Uint32, tag uint32) {
	return &l[hash%uint64(len(l))], uint32(hash>>16) | 1
}

// NoteSize notes how large a value was that was asked for over the connection for bulk.
func (r *Peer) RecordSize(hash uint64, size int) {
	if r.largeKeys.Load() == nil {
		r.largeKeys.CompareAndSwap(nil, new(largeKeys))
	}
	if slot, tag := r.largeKeys.Load().slot(hash); IsBulk(size) {
		slot.Store(tag)
	} else {
		slot.CompareAndSwap(tag, 0)
	}
}

// ExpectsLarge reports whether a key is best asked for over the connection for bulk, which saves a round trip.
func (r *Peer) ExpectsLarge(hash uint64) bool {
	keys := r.largeKeys.Load()
	if keys == nil {
		return false
	}
	slot, tag := keys.slot(hash)
	return slot.Load() == tag && r.sinceBulk() < bulkActiveWindow
}
