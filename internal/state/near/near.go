// Package near implements the near cache, an in-process cache of decoded values
// for hot keys. A hit avoids the network, the local store and the codec.
//
// Each peercache.Cache owns a near cache. Package read fills it, and package
// store invalidates a key when its entry changes. Package coherence does the
// same for the copies of keys that other members own. After an invalidation
// returns, the near cache never serves a value that was read before the
// invalidation.
package near

import (
	"hash/maphash"
	"time"
	"unsafe"

	"github.com/peercache/peercache/internal/base/heapsize"
	"github.com/peercache/peercache/internal/state/lease"
)

// A Cache holds the decoded values of the hot keys of one peercache.Cache. It
// is safe for concurrent use.
//
// Most of the implementation is in the non-generic Index. Go compiles generic
// code in the package that instantiates it, where the small helper functions of
// this package would not be inlined.
type Cache[V any] struct{ Index }

// An item is a value together with its Entry. Every Entry of a Cache[V] is a
// field of an item[V].
type item[V any] struct {
	value V
	entry Entry
}

// New returns an empty near cache with a capacity of maxBytes. A capacity of
// zero or less disables the cache.
//
// In addition to maxBytes, the cache uses about 400 bytes per stripe in use
// and, once it is full, about 1/128 of maxBytes for admission.
func New[V any](maxBytes int64, now func() time.Duration) *Cache[V] {
	entryCost := roundUp(int64(heapsize.Alloc(int(unsafe.Sizeof(item[V]{})), true)))
	n := &Cache[V]{Index{now: now, entryCost: entryCost, seed: maphash.MakeSeed()}}
	n.maxBytes.Store(max(maxBytes, 0))
	return n
}

// Put stores v under key and reports whether it succeeded. It fails if the
// key's generation is no longer gen, if the value has already expired, or if
// the value is too large or not hot enough to displace other entries.
// Invalidating another key that shares the generation counter also changes the
// generation.
//
// The size argument is the number of heap bytes that v refers to. The expires
// argument is a time on the cache's clock, or 0 for no expiry. The timestamp
// argument is the hybrid logical clock time at which the value was created.
func (n *Cache[V]) Put(hash uint64, key string, v V, size int, expires time.Duration, gen, timestamp uint64) bool {
	return n.PutLeased(hash, key, v, size, expires, gen, timestamp, nil)
}

// PutLeased is like Put, but for a copy that may be served only while the lease
// of the given subscription is valid. If sub is not nil, expires must not be 0.
func (n *Cache[V]) PutLeased(
	hash uint64, key string, v V, size int, expires time.Duration, gen, timestamp uint64, sub *lease.Subscription,
) bool {
	newEntry := func() *Entry { return &(&item[V]{value: v, entry: Entry{Lease: sub}}).entry }
	ok := n.put(hash, key, newEntry, size, expires, gen, timestamp)
	if !ok && sub != nil {
		n.scoreUnusedLease(hash)
	}
	return ok
}

// Value returns the value of e, which must have been returned by n.Find.
func (n *Cache[V]) Value(e *Entry) V {
	return (*item[V])(unsafe.Add(unsafe.Pointer(e), -int(unsafe.Offsetof(item[V]{}.entry)))).value
}
