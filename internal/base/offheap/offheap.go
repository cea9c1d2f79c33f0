// Package offheap allocates byte slices outside the Go heap, so that the
// garbage collector does not count them when it decides how much garbage may
// accumulate. Package bytestore keeps its entries and tables here.
//
// # Design
//
// An [Arena] obtains large regions of address space with anonymous mmap, and
// divides them into spans (spans.go). A freed span stays resident, merges with
// its free neighbors, and is preferred for the next allocation. A workload that
// frees as much as it allocates therefore causes no system calls and no page
// faults. Free memory is bounded in two ways:
//
//   - Whole free pages in excess of 1/16 of the Arena's capacity are returned to
//     the operating system with madvise.
//   - Free bytes that share a page with an allocation cannot be returned. If
//     they exceed 1/32 of the capacity, [Arena.Fragmentation] reports the excess
//     so that the owner can allocate correspondingly less.
//
// # Safety
//
// Regions are never unmapped, and the allocator keeps no metadata in them. A
// use after free therefore reads or writes the wrong bytes, but cannot crash
// the process. The regions of a closed or unreachable Arena are reused by other
// Arenas (region.go).
//
// The race detector does not see mapped memory. Builds with the race detector
// therefore allocate on the Go heap and overwrite each slice when it is freed
// (checker.go), which exposes any use after free.
//
// # Heap fallback
//
// An Arena returns ordinary heap slices if its capacity is under 4 MiB, if mmap
// fails, on 32-bit platforms, where address space is too scarce to leave
// regions mapped forever, and on systems other than Linux, macOS and the BSDs.
package offheap

import (
	"math/bits"
	"runtime"
	"sync"
	"sync/atomic"
	"unsafe"
)

const (
	// minCapacity is the smallest capacity for which an Arena maps memory.
	minCapacity = 4 << 20
	// maxAllocBytes is the size of the largest allocation in mapped memory.
	maxAllocBytes = 1 << 30
	// An Arena keeps up to 1/idleShare of its capacity in whole free pages, and
	// does not report fragmentation of up to 1/fragmentShare of its capacity.
	idleShare     = 16
	fragmentShare = 32
)

// Enabled reports whether this build allocates outside the Go heap.
const Enabled = canMap && bits.UintSize == 64 && !raceEnabled

// An Arena allocates reference-counted byte slices. It is safe for concurrent
// use.
//
// A slice does not keep its Arena alive, and all memory of an unreachable Arena
// is freed. The Arena must therefore stay reachable while a slice is in use. A
// later call of Free guarantees that, and so does unlocking a mutex in a struct
// that points to the Arena.
type Arena struct {
	fragmentation atomic.Int64 // written under mu

	mu       sync.Mutex
	capacity int64
	closed   bool
	spans    *spanTable // nil until the first allocation in mapped memory
	cleanup  runtime.Cleanup
	checker  checker // used only if raceEnabled
}

// SetCapacity sets the maximum number of bytes that the caller expects to have
// allocated at one time. The capacity is not a limit, but determines how much
// free memory the Arena keeps resident. The capacity of the zero Arena is 0.
func (a *Arena) SetCapacity(n int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.capacity = n
	a.trimLocked()
}

// Alloc returns a slice with length and capacity n and a reference count of 1.
// Its contents are undefined. It is aligned to 8 bytes if n is a multiple of 8.
func (a *Arena) Alloc(n int) []byte {
	if b := a.allocMapped(n); b != nil {
		return b
	}
	b := make([]byte, n)
	if raceEnabled {
		a.checker.add(b)
	}
	return b
}

// allocMapped returns n bytes of mapped memory, or nil if the heap must be used.
func (a *Arena) allocMapped(n int) []byte {
	if !Enabled || n == 0 || n > maxAllocBytes {
		return nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed || a.capacity < minCapacity {
		return nil
	}
	if a.spans == nil {
		a.spans = newSpanTable(&regions)
		a.cleanup = runtime.AddCleanup(a, (*spanTable).recycle, a.spans)
	}
	b := a.spans.alloc(n)
	a.trimLocked()
	return b
}

// Retain increments the reference count of b, which must start at the same
// address as a slice returned by Alloc.
func (a *Arena) Retain(b []byte) {
	if raceEnabled {
		a.checker.retain(b)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.spans != nil {
		a.spans.retain(b)
	}
}

// Free decrements the reference count of b, and frees b when the count reaches
// zero. The slice must start at the same address as a slice returned by Alloc,
// or be nil.
func (a *Arena) Free(b []byte) {
	if cap(b) == 0 {
		return
	}
	if raceEnabled {
		a.checker.free(b)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.spans != nil {
		a.spans.free(b)
		a.trimLocked()
	}
}

// Close makes the Arena return all its memory to the operating system as soon
// as every slice has been freed. Later allocations come from the heap.
func (a *Arena) Close() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.closed = true
	a.trimLocked()
}

// trimLocked returns excess free memory to the operating system and updates the
// fragmentation.
func (a *Arena) trimLocked() {
	var excess int64
	switch t := a.spans; {
	case t == nil:
	case !a.closed:
		t.release(a.capacity / idleShare)
		excess = max(t.freeBytes-t.idleBytes-max(a.capacity, minCapacity)/fragmentShare, 0)
	case len(t.inUse) == 0:
		a.cleanup.Stop()
		t.recycle()
		a.spans = nil
	}
	// Avoid the atomic write if possible, because other cores read the value
	// often.
	if excess != a.fragmentation.Load() {
		a.fragmentation.Store(excess)
	}
}

// Fragmentation returns the number of resident bytes that can be neither used
// nor returned because they share pages with allocations, less an allowance of
// 1/32 of the capacity. The result is 0 for most workloads. Fragmentation takes
// no lock.
func (a *Arena) Fragmentation() int64 { return a.fragmentation.Load() }

// Resident returns the size of the mapped memory that the Arena has used and not
// returned to the operating system, in bytes.
func (a *Arena) Resident() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.spans == nil {
		return 0
	}
	return a.spans.usedBytes + a.spans.freeBytes
}

// AllocTable returns n zeroed integers from a. They must be freed with
// FreeTable.
func AllocTable[T uint32 | uint64](a *Arena, n int) []T {
	b := a.Alloc((n*int(unsafe.Sizeof(T(0))) + 7) &^ 7)
	clear(b)
	return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(b))), n)
}

// FreeTable frees a slice returned by AllocTable. It does nothing if table is
// nil.
func FreeTable[T uint32 | uint64](a *Arena, table []T) {
	a.Free(unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(table))), len(table)*int(unsafe.Sizeof(T(0)))))
}

// address returns the address of the first byte of b.
func address(b []byte) uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(b))) }
