package peer

import (
	"sync/atomic"
	"time"
)

// largeLately is how long ago something must have come over the connection for bulk for a request to go there at once.
// No other owner is asked beside such a request, so it takes as fresh a sign of life as the answer ReplyBulk is.
const largeLately = 10 * time.Millisecond

// largeKeys are hashes of keys of which a peer gave large values. A key takes the slot of an earlier one.
type largeKeys [1024]atomic.Uint32

func (l *largeKeys) slot(hash uint64) (slot *atomic.Uint32, tag uint32) {
	return &l[hash%uint64(len(l))], uint32(hash>>16) | 1
}

// NoteSize notes how large a value was that was asked for over the connection for bulk.
func (r *Peer) NoteSize(hash uint64, size int) {
	if r.largeKeys.Load() == nil {
		r.largeKeys.CompareAndSwap(nil, new(largeKeys))
	}
	if slot, tag := r.largeKeys.Load().slot(hash); TravelsAsBulk(size) {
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
	return slot.Load() == tag && r.sinceBulk() < largeLately
}
