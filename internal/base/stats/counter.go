// Package stats provides counters and latency histograms that many goroutines can
// update without contention.
package stats

import (
	"runtime"
	"sync/atomic"
	"unsafe"
)

// A Counter is a counter that many goroutines can increment without contention.
// It starts as a single integer to save memory. Once it is used heavily, it is
// striped over cells of one cache line each, and a goroutine mostly keeps using
// the same cell. The zero value is ready to use.
type Counter struct {
	base  atomic.Int64 // count that is not held in any cell
	cells atomic.Pointer[[]counterCell]

	// OnAlloc, if not nil, is called with the size of the cells in bytes when
	// they are allocated, and with the negated size when they are freed.
	OnAlloc func(bytes int64)
}

type counterCell struct {
	atomic.Int64
	_ [cellBytes - 8]byte
}

const (
	cellBytes = 64
	// cellsPerProc is the number of cells per processor. With this many cells,
	// a running goroutine has about a 1 in 16 chance of sharing its cell.
	cellsPerProc = 16
	maxCells     = 512
	// stripeThreshold is the number of increments after which cells are
	// allocated, both initially and after Fold.
	stripeThreshold = 256
)

// Cell returns the cell that the calling goroutine should increment. Calls from
// different stack depths may return different cells, so a caller that needs to
// read and then update the same cell must call Cell only once.
func (c *Counter) Cell() *atomic.Int64 {
	cells := c.cells.Load()
	if cells == nil {
		return c.baseCell()
	}
	var marker byte
	return &(*cells)[stackHash(unsafe.Pointer(&marker))>>32*uint64(len(*cells))>>32].Int64
}

// baseCell returns the unstriped counter, and allocates the cells when the
// count reaches a multiple of stripeThreshold.
func (c *Counter) baseCell() *atomic.Int64 {
	if (c.base.Load()+1)%stripeThreshold == 0 {
		cells := make([]counterCell, min(cellsPerProc*runtime.GOMAXPROCS(0), maxCells))
		if c.cells.CompareAndSwap(nil, &cells) && c.OnAlloc != nil {
			c.OnAlloc(cellBytes * int64(len(cells)))
		}
	}
	return &c.base
}

// stackHash returns a hash that is mostly stable within a goroutine and differs
// between goroutines. marker must point into the caller's stack. Stacks are at
// least 2 KiB in size and alignment, so the low 11 bits are dropped. The
// address is never dereferenced, so it is harmless if the stack moves.
func stackHash(marker unsafe.Pointer) uint64 {
	return uint64(uintptr(marker)) >> 11 * 0x9e3779b97f4a7c15
}

// Fold adds the cells to the base count and frees them. Concurrent increments
// may be lost.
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

// Sum returns the total count.
func (c *Counter) Sum() (n int64) {
	n = c.base.Load()
	if cells := c.cells.Load(); cells != nil {
		for i := range *cells {
			n += (*cells)[i].Load()
		}
	}
	return n
}
