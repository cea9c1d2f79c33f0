package peer

import (
	"sync/atomic"
	"time"
)

// bulkActiveWindow limits when a read may go straight to the bulk connection:
// the connection must have received data within this window. Such a read is not
// hedged, so the peer must be known to be alive.
const bulkActiveWindow = 10 * time.Millisecond

// largeKeys is a direct-mapped table of the hashes of keys for which a peer
// returned large values. A colliding key overwrites the earlier one.
type largeKeys [1024]atomic.Uint32

func (l *largeKeys) slot(hash uint64) (slot *atomic.Uint32, tag uint32) {
	return &l[hash%uint64(len(l))], uint32(hash>>16) | 1
}

// RecordSize records the size of a value that was requested on the bulk
// connection, for use by ExpectsLarge. hash is the hash of the value's key.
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

// ExpectsLarge reports whether the key with the given hash should be requested
// directly on the bulk connection, which saves a round trip if its value is
// still large.
func (r *Peer) ExpectsLarge(hash uint64) bool {
	keys := r.largeKeys.Load()
	if keys == nil {
		return false
	}
	slot, tag := keys.slot(hash)
	return slot.Load() == tag && r.sinceBulk() < bulkActiveWindow
}
