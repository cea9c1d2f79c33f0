package bytestore

import "github.com/peercache/peercache/internal/base/offheap"

// extents holds the keys and values of external records, which are too large to
// store in a block. Each extent is a separate, immutable allocation, so a
// reader that holds a Pin may keep using it after releasing the segment's lock.
type extents struct {
	list []extent
	free []uint32 // indexes of unused elements of list
}

type extent struct {
	data []byte // key followed by value
	klen int
}

const (
	extentRefBytes  = 4
	extentSlotBytes = 32 + 4 // one element each of list and free
)

// growthCost returns the number of bytes by which list and free must grow to
// hold another extent, or 0 if they have spare capacity.
func (e *extents) growthCost() int64 {
	if len(e.free) > 0 || len(e.list) < cap(e.list) {
		return 0
	}
	return int64(max(len(e.list), minExtents)) * extentSlotBytes
}

const minExtents = 8

func (e *extents) add(data []byte, klen int) uint32 {
	if n := len(e.free); n > 0 {
		id := e.free[n-1]
		e.free = e.free[:n-1]
		e.list[id] = extent{data, klen}
		return id
	}
	if n := len(e.list); n == cap(e.list) {
		list := make([]extent, n, n+max(n, minExtents))
		copy(list, e.list)
		e.list = list
		e.free = make([]uint32, 0, cap(list))
	}
	e.list = append(e.list, extent{data, klen})
	return uint32(len(e.list) - 1)
}

// tableBytes returns the memory used by list and free.
func (e *extents) tableBytes() int64 { return int64(cap(e.list)) * extentSlotBytes }

func (e *extents) remove(arena *offheap.Arena, id uint32) (freed int64) {
	freed = e.cost(id)
	arena.Free(e.list[id].data)
	e.list[id] = extent{}
	e.free = append(e.free, id)
	return freed
}

func (e *extents) cost(id uint32) int64 { return heapBytes(len(e.list[id].data)) }
func (e *extents) key(id uint32) []byte {
	x := &e.list[id]
	return x.data[:x.klen:x.klen]
}
func (e *extents) value(id uint32) []byte {
	x := &e.list[id]
	return x.data[x.klen:len(x.data):len(x.data)]
}

// newExtent returns the data of an extent, which the caller must add to a
// segment or free.
func newExtent(arena *offheap.Arena, k *Key, value []byte) []byte {
	data := arena.Alloc(k.len() + len(value))
	copy(data[k.copyTo(data):], value)
	return data
}

// MaxUnpinnedBytes is the size of the largest value that is copied with a lock
// held. Larger values are pinned instead.
const MaxUnpinnedBytes = 32 << 10

// A Pin keeps a large value valid and unchanged without holding a lock, even if
// its entry is removed or the Store is closed. The memory of a pinned entry
// that has been removed does not count against MaxBytes, so a Pin should be
// short-lived. The zero Pin holds nothing.
type Pin struct {
	arena *offheap.Arena
	data  []byte
}

// pin pins the extent of an external record.
func (g *segment) pin(r record) Pin {
	data := g.extents.list[r.extent()].data
	g.arena.Retain(data)
	return Pin{g.arena, data}
}

// Release ends the use of the pinned value. It must be called exactly once,
// even if the Pin has been copied. It does nothing for the zero Pin.
func (p Pin) Release() {
	if p.arena != nil {
		p.arena.Free(p.data)
	}
}

// IsZero reports whether p is the zero Pin.
func (p Pin) IsZero() bool { return p.arena == nil }
