package offheap

import (
	"sync"
	"unsafe"
)

// poison is the value of every byte of a slice that a checker has freed.
const poison = 0xdb

// A checker counts the references to heap slices in builds with the race
// detector. It overwrites a slice when the last reference is freed, so a reader
// that still uses the slice is reported as a data race or sees corrupt data.
type checker struct {
	mu   sync.Mutex
	refs map[*byte]int
}

func (c *checker) add(b []byte) {
	if cap(b) == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.refs == nil {
		c.refs = make(map[*byte]int)
	}
	c.refs[unsafe.SliceData(b)] = 1
}

func (c *checker) retain(b []byte) { c.adjust(b, 1) }

func (c *checker) free(b []byte) {
	if c.adjust(b, -1) > 0 {
		return
	}
	b = b[:cap(b)]
	b[0] = poison
	for n := 1; n < len(b); n *= 2 {
		copy(b[n:], b[:n])
	}
}

// adjust adds delta to the reference count of b and returns the new count.
func (c *checker) adjust(b []byte, delta int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	first := unsafe.SliceData(b)
	refs := c.refs[first]
	if refs == 0 {
		panic("offheap: slice is not allocated")
	}
	refs += delta
	if refs == 0 {
		delete(c.refs, first)
	} else {
		c.refs[first] = refs
	}
	return refs
}
