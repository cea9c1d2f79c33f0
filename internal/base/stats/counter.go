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
	base  atomic.Int64 // what was counted before there were cells
	cells atomic.Pointer[[]counterCell]

	OnAlloc func(bytes int64) // told what the cells take, less than nothing when they go; may be nil
}

type counterCell struct {
	atomic.Int64
	_ [cellBytes - 8]byte
}

const (
	cellBytes   = 64
	cellsPerProc   = 16 // for each processor: so one running goroutine in 16 shares its cell
	maxCells   = 512
	stripeThreshold = 256 // before there are cells, again after these were let go of
)

// Cell returns where the calling goroutine counts. A caller that looks at the count before it adds asks once: which
// cell it gets depends on the depth of its stack.
func (c *Counter) Cell() *atomic.Int64 {
	cells := c.cells.Load()
	if cells == nil {
		return c.baseCell()
	}
	var marker byte
	return &(*cells)[stackHash(unsafe.Pointer(&marker))>>32*uint64(len(*cells))>>32].Int64
}

// first is Cell while there are no cells, and makes them in time.
func (c *Counter) baseCell() *atomic.Int64 {
	if (c.base.Load()+1)%stripeThreshold == 0 {
		cells := make([]counterCell, min(cellsPerProc*runtime.GOMAXPROCS(0), maxCells))
		if c.cells.CompareAndSwap(nil, &cells) && c.OnAlloc != nil {
			c.OnAlloc(cellBytes * int64(len(cells)))
		}
	}
	return &c.base
}

// place returns a number that is mostly the same for one goroutine and another one for others. here
// is on the caller's stack: stacks have 2 KiB at least, on multiples of that. The address is a
// number here: nothing is reached through it, and it does not matter that a stack may move.
func stackHash(marker unsafe.Pointer) uint64 { return uint64(uintptr(marker)) >> 11 * 0x9e3779b97f4a7c15 }

// Fold lets go of the cells. What is added meanwhile may be lost.
func (c *Counter) Fold() {
	cells := c.cells.Swap(nil)
	if cells == nil {
		return
	}
	for i := range *cells {
		c.base.Add((*cells)[i].Load())
	}
	if c.OnAlloc != nil {
		c.OnAlloc(-cellBytes * int64(len(*cells)))
	}
}

// Sum returns what was counted.
func (c *Counter) Sum() (n int64) {
	n = c.base.Load()
	if cells := c.cells.Load(); cells != nil {
		for i := range *cells {
			n += (*cells)[i].Load()
		}
	}
	return n
}
