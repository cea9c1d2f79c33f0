// Package stats provides counters and latency histograms that many goroutines can
// update without contention.
package stats

import (
	"runtime"
	"sync/atomic"
	"unsafe"
)

// A Counter is cheap to add to from many goroutines at once: once it is used much it is spread
// over cache lines, of which each goroutine keeps to one for long. Until then it is small.
type Counter struct {
	few  atomic.Int64 // what was counted before there were cells
	many atomic.Pointer[[]counterCell]

	Spend func(bytes int64) // told what the cells take, less than nothing when they go; may be nil
}

type counterCell struct {
	atomic.Int64
	_ [cellBytes - 8]byte
}

const (
	cellBytes   = 64
	cellsEach   = 16 // for each processor: so one running goroutine in 16 shares its cell
	mostCells   = 512
	countedHere = 256 // before there are cells, again after these were let go of
)

// Cell returns where the calling goroutine counts. A caller that looks at the count before it adds asks once: which
// cell it gets depends on the depth of its stack.
func (c *Counter) Cell() *atomic.Int64 {
	cells := c.many.Load()
	if cells == nil {
		return c.first()
	}
	var here byte
	return &(*cells)[place(unsafe.Pointer(&here))>>32*uint64(len(*cells))>>32].Int64
}

// first is Cell while there are no cells, and makes them in time.
func (c *Counter) first() *atomic.Int64 {
	if (c.few.Load()+1)%countedHere == 0 {
		cells := make([]counterCell, min(cellsEach*runtime.GOMAXPROCS(0), mostCells))
		if c.many.CompareAndSwap(nil, &cells) && c.Spend != nil {
			c.Spend(cellBytes * int64(len(cells)))
		}
	}
	return &c.few
}

// place returns a number that is mostly the same for one goroutine and another one for others. here
// is on the caller's stack: stacks have 2 KiB at least, on multiples of that. The address is a
// number here: nothing is reached through it, and it does not matter that a stack may move.
func place(here unsafe.Pointer) uint64 { return uint64(uintptr(here)) >> 11 * 0x9e3779b97f4a7c15 }

// Fold lets go of the cells. What is added meanwhile may be lost.
func (c *Counter) Fold() {
	cells := c.many.Swap(nil)
	if cells == nil {
		return
	}
	for i := range *cells {
		c.few.Add((*cells)[i].Load())
	}
	if c.Spend != nil {
		c.Spend(-cellBytes * int64(len(*cells)))
	}
}

// Sum returns what was counted.
func (c *Counter) Sum() (n int64) {
	n = c.few.Load()
	if cells := c.many.Load(); cells != nil {
		for i := range *cells {
			n += (*cells)[i].Load()
		}
	}
	return n
}
