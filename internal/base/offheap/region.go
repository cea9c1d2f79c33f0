package offheap

import (
	"math/bits"
	"sync"
)

// minRegionBytes is the size of a region, unless an allocation needs a larger
// one. A region takes only address space until its pages are touched.
const minRegionBytes = 64 << 20

// regionSize returns the size of the region for an allocation of n bytes. Sizes
// are powers of two, so that a recycled region fits many later requests.
func regionSize(n int) int { return max(1<<bits.Len(uint(n-1)), minRegionBytes) }

// A regionPool holds the regions that no Arena uses. Regions are never unmapped,
// so without the pool, a process that creates many short-lived Arenas would run
// out of address space.
type regionPool struct {
	mu   sync.Mutex
	free map[int][][]byte // by size; no page of these regions is resident
}

// regions is shared by all Arenas, because address space belongs to the process.
var regions regionPool

// A regionSource provides address space. Tests replace the regionPool with a
// source that counts calls or fails.
type regionSource interface {
	// get returns a region of the given size, or nil if none is available.
	get(size int) []byte
	// release returns whole pages of a region to the operating system. They stay
	// accessible, with undefined contents. first is true for the first release
	// since get.
	release(region, pages []byte, first bool)
	// put takes back a region.
	put(region []byte)
}

func (p *regionPool) get(size int) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	free := p.free[size]
	if len(free) == 0 {
		return mapRegion(size)
	}
	p.free[size] = free[:len(free)-1]
	return free[len(free)-1]
}

func (p *regionPool) release(region, pages []byte, first bool) {
	if first {
		disableHugePages(region)
	}
	releasePages(pages)
}

func (p *regionPool) put(region []byte) {
	releasePages(region)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.free == nil {
		p.free = make(map[int][][]byte)
	}
	p.free[len(region)] = append(p.free[len(region)], region)
}
