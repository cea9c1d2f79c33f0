package bytestore

import (
	"sync/atomic"
	"unsafe"

	"github.com/peercache/peercache/internal/base/prefetch"
)

// Prefetch starts loading the index slot for a key hash into the CPU cache.
// Lookups are dominated by memory latency, so calling Prefetch early overlaps
// part of that latency with other work. It takes no lock and does not modify
// the Store.
func (s *Store) Prefetch(hash uint64) {
	h := s.mix(hash)
	prefetch.ToRead(s.segment(h).index.addr.home(tagOf(h)))
}

// prefetch prefetches the cache lines after the record's header, which hold the
// key and value of a small record.
func (r record) prefetch() { prefetch.After(uintptr(unsafe.Pointer(unsafe.SliceData(r)))) }

// prefetchNext prefetches the memory that follows a newly allocated small
// value. The allocator is likely to use that memory for the next value of the
// same size. The next read copies its value there with the segment's lock held,
// and cannot release the lock until the memory is in the CPU cache, so the
// prefetch shortens that critical section.
func prefetchNext(value []byte) {
	prefetch.After(uintptr(unsafe.Pointer(unsafe.SliceData(value))) + uintptr(len(value)) - 1)
}

// A slotsAddr publishes the address and length of an index's slots to
// goroutines that do not hold the segment's lock. The address may be stale, so
// it must be used only for prefetching.
type slotsAddr struct {
	first  atomic.Uintptr
	length atomic.Int64
}

func (w *slotsAddr) set(slots []uint64) {
	w.first.Store(uintptr(unsafe.Pointer(unsafe.SliceData(slots))))
	w.length.Store(int64(len(slots)))
}

// home returns the address of the first slot that is probed for tag.
func (w *slotsAddr) home(tag uint32) uintptr {
	return w.first.Load() + uintptr(homeOf(tag, int(w.length.Load())))*slotBytes
}
