package bytestore

import "sync"

// sizeClasses lists the size classes of the Go allocator, starting at 128
// bytes.
var sizeClasses = [...]uint16{
	128, 144, 160, 176, 192, 208, 224, 240, 256, 288, 320, 352, 384, 416, 448,
	480, 512, 576, 640, 704, 768, 896, 1024, 1152, 1280, 1408, 1536, 1792, 2048,
	2304, 2688, 3072, 3200, 3456, 4096, 4864, 5120, 5376, 6144, 6528, 6784, 6912,
	8192, 9472, 9728, 10240, 10880, 12288, 13568, 14336, 16384, 18432, 19072,
	20480, 21760, 24576, 27264, 28672, 32768,
}

// heapBytes returns the heap memory used by a pointer-free allocation of n
// bytes.
func heapBytes(n int) int64 {
	if n > 32<<10 {
		return (int64(n) + 8191) &^ 8191
	}
	lo, hi := 0, len(sizeClasses)-1
	for lo < hi {
		if mid := (lo + hi) / 2; int(sizeClasses[mid]) < n {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	return int64(sizeClasses[lo])
}

// A pool keeps a few free blocks for reuse, so that a full Store generates no
// garbage. Pooled blocks are not counted in Store.used, because layout.reserve
// sets memory aside for them.
type pool struct {
	mu     sync.Mutex
	layout *layout  // layout of the pooled blocks; guarded by mu
	free   [][]byte // guarded by mu
}

// get returns a block for the given layout, allocating it if the pool has none.
func (p *pool) get(lay *layout) []byte {
	p.mu.Lock()
	n := len(p.free)
	if n == 0 || p.layout != lay {
		p.mu.Unlock()
		return make([]byte, lay.blockBytes)
	}
	b := p.free[n-1]
	p.free[n-1] = nil
	p.free = p.free[:n-1]
	p.mu.Unlock()
	return b
}

// put returns an unused block to the pool.
func (p *pool) put(b []byte) {
	p.mu.Lock()
	if len(p.free) < p.layout.poolMax && len(b) == p.layout.blockBytes {
		p.free = append(p.free, b)
	}
	p.mu.Unlock()
}

// reset discards all pooled blocks and switches the pool to a new layout.
func (p *pool) reset(lay *layout) {
	p.mu.Lock()
	p.layout, p.free = lay, nil
	p.mu.Unlock()
}
