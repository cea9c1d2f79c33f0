package near

import (
	"cmp"
	"math"
	"sync/atomic"
	"unsafe"
	"weak"
)

// A []byte or string that is too large for the cache is kept by a weak pointer. Its
// readers then share one buffer, which the garbage collector frees after the last of
// them has dropped it. The entry is leased, invalidated and evicted like any other, but
// is not charged for the buffer.

// MinWeakBytes is the size of the smallest value that is kept weakly.
const MinWeakBytes = 64 << 10

// A weakEntry is an Entry whose Kind is Weak. It is not part of an item.
type weakEntry struct {
	taggedEntry
	data   weak.Pointer[byte]
	length int
	// resolved is the latest result of Resolve, so that a hit need not allocate. Readers
	// hold only the buffer, so the result lasts until the next garbage collection.
	resolved atomic.Pointer[weak.Pointer[Entry]]
}

// weakOverhead approximates the bytes by which a weakEntry and its weak pointers
// exceed an item.
const weakOverhead = 96

// weak returns the weakEntry that contains e, whose Kind must be Weak.
func (e *Entry) weak() *weakEntry { return (*weakEntry)(unsafe.Pointer(e)) }

// WeakThreshold returns the size in bytes from which values are currently kept weakly,
// or math.MaxInt if no value is.
func (n *Cache) WeakThreshold() int {
	limit := n.maxBytes.Load()
	if !n.Weak || limit == 0 {
		return math.MaxInt
	}
	tooLarge := limit/maxShare - n.entryCost + 1
	return int(min(max(tooLarge, MinWeakBytes), math.MaxInt))
}

// needsWeakEntry reports whether v may be kept weakly, and is too large for an ordinary
// entry in a cache whose capacity is limit.
func (n *Cache) needsWeakEntry(key string, v any, c *Copy, limit int64) bool {
	if !n.Weak || !c.OwnBuffer || len(contents(v)) < MinWeakBytes {
		return false
	}
	return n.entryCost+roundUp(int64(c.Size))+keyCost(key) > limit/maxShare
}

// newWeakEntry is like newEntry for a value that is kept weakly.
func newWeakEntry(v any, c *Copy) *Entry {
	data := contents(v)
	w := &weakEntry{data: weak.Make(unsafe.StringData(data)), length: len(data)}
	w.describe(c)
	w.Kind = Weak
	w.expires = cmp.Or(w.expires, math.MaxInt64) // A hit checks Kind only if the entry expires.
	return &w.Entry
}

// Resolve returns an entry that has the value, the age and the RingHash of e, or nil if
// the value has been collected. The Kind of e must be Weak.
func (n *Cache) Resolve(e *Entry) *Entry {
	w := e.weak()
	if latest := w.resolved.Load(); latest != nil {
		if resolved := latest.Value(); resolved != nil {
			return resolved
		}
	}
	data := w.data.Value()
	if data == nil {
		return nil
	}
	resolved := n.Items.newItem(nil, false)
	resolved.RingHash = e.RingHash
	resolved.timestamp = e.timestamp
	Alias(n.Value(resolved), unsafe.Slice(data, w.length))
	w.resolved.Store(new(weak.Make(resolved)))
	return resolved
}

// A recentBuffer is the buffer that a read of a key has returned.
type recentBuffer struct {
	hash   uint64
	data   weak.Pointer[byte]
	length int
}

// recentBuffers is indexed by key hash. A collision only costs a duplicate.
type recentBuffers [256]atomic.Pointer[recentBuffer]

// Deduplicate makes *v refer to the buffer of an earlier call with the same key hash, if
// that has the same bytes. It ignores values below WeakThreshold. The contents of *v never
// change, so no lease is needed. v must qualify for Copy.OwnBuffer, and is shared afterwards.
func (n *Cache) Deduplicate(hash uint64, v any) {
	if !n.Weak || len(contents(v)) < n.WeakThreshold() {
		return
	}
	if n.buffers.Load() == nil {
		n.buffers.CompareAndSwap(nil, new(recentBuffers))
	}
	slot := &n.buffers.Load()[mixHash(hash)>>56]
	value := contents(v)
	for {
		old := slot.Load()
		if old != nil && old.hash == hash {
			if data := old.data.Value(); data != nil && unsafe.String(data, old.length) == value {
				Alias(v, unsafe.Slice(data, old.length))
				return
			}
		}
		next := &recentBuffer{hash: hash, data: weak.Make(unsafe.StringData(value)), length: len(value)}
		if slot.CompareAndSwap(old, next) {
			return
		}
	}
}

// Alias stores data in v, a *[]byte or *string, without copying it. Nobody may modify
// data afterwards.
func Alias(v any, data []byte) {
	if text, isString := v.(*string); isString {
		*text = unsafe.String(unsafe.SliceData(data), len(data))
		return
	}
	*v.(*[]byte) = data[:len(data):len(data)] // Callers share the slice, so append must reallocate.
}

// contents returns the bytes of v, a *[]byte or *string, without copying them.
func contents(v any) string {
	if text, isString := v.(*string); isString {
		return *text
	}
	data := *v.(*[]byte)
	return unsafe.String(unsafe.SliceData(data), len(data))
}
