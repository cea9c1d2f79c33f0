// Package near keeps decoded values beside their callers, for a moment or until they are written.
package near

import (
	"hash/maphash"
	"time"
	"unsafe"
)

// Cache keeps the decoded values of one cache's hot keys. All methods may be called concurrently.
//
// Little of it is generic. Go compiles generic code in the program's package, where our small functions are not inlined.
type Cache[V any] struct{ Index }

// An item is an entry with its value. Each entry of a Cache[V] is part of an item[V].
type item[V any] struct {
	value V
	entry Entry
}

// New returns an empty near cache of at most MaxBytes; zero or less
// disables it. Beside that it takes some 350 bytes for each of the stripes that its
// keys fall into and, when it is full, one part in 128 of MaxBytes. An entry is
// reckoned with the encoded size of its value: what a decoded value refers to
// beyond that is not known.
func New[V any](maxBytes int64, now func() time.Duration) *Cache[V] {
	n := &Cache[V]{Index{now: now, entryCost: roundUp(int64(unsafe.Sizeof(item[V]{}))), seed: maphash.MakeSeed()}}
	n.maxBytes.Store(max(maxBytes, 0))
	return n
}

// Put installs a value and tells whether it did. It is refused when the key
// was dropped since the token was taken (or another key with the same change
// counter), when it has expired, and when it is not hot enough for the room
// there is. size is the encoded size of the value; expires is on the cache's
// clock, 0 for never; stamp is when the value was made.
func (n *Cache[V]) Put(hash uint64, key string, v V, size int, expires time.Duration, gen, timestamp uint64) bool {
	return n.put(hash, key, func() *Entry { return &(&item[V]{value: v}).entry }, size, expires, gen, timestamp)
}

// Value returns the value of an entry that was found in this Cache.
func (n *Cache[V]) Value(e *Entry) V {
	return (*item[V])(unsafe.Add(unsafe.Pointer(e), -int(unsafe.Offsetof(item[V]{}.entry)))).value
}
