package bytestore

import (
	"sync/atomic"
	"unsafe"

	"github.com/peercache/peercache/internal/base/prefetch"
)

// Prefetch tells the Store that a key with this hash is about to be looked for. Most of that time is spent waiting for
// memory, and a part of the wait is then over while the caller does something else. It takes no lock and changes nothing.
func (s *Store) Prefetch(hash uint64) {
	h := s.mix(hash)
	prefetch.ToRead(s.segment(h).index.addr.home(tagOf(h)))
}

// prefetch loads the cache lines after the head of a record. They hold the key and the value of a small record.
func (r record) prefetch() { prefetch.After(uintptr(unsafe.Pointer(unsafe.SliceData(r)))) }

// prefetchNext loads the memory after a small value that was just allocated. The allocator is likely to give it to the next
// value of that size, and the release of a lock waits until the copy has reached the processor's cache.
func prefetchNext(value []byte) {
	prefetch.After(uintptr(unsafe.Pointer(unsafe.SliceData(value))) + uintptr(len(value)) - 1)
}

// A whereabouts tells where the slots of an index lie, to goroutines that do not hold its lock. It may be out of date, so
// its addresses are only prefetched.
type slotsAddr struct {
	first  atomic.Uintptr
	length atomic.Int64
}

func (w *slotsAddr) set(slots []uint64) {
	w.first.Store(uintptr(unsafe.Pointer(unsafe.SliceData(slots))))
	w.length.Store(int64(len(slots)))
}

// home returns the address of the slot where the search for a tag begins.
func (w *slotsAddr) home(tag uint32) uintptr {
	return w.first.Load() + uintptr(homeOf(tag, int(w.length.Load())))*slotBytes
}
