package read

import "sync"

// Limits on the memory that a pooled Arena keeps.
const (
	maxArenaKeys   = 1 << 10
	maxArenaBuffer = 256 << 10
)

// An Arena provides the temporary memory of a batch read, so that a busy node does
// not allocate it for every batch. It is safe for concurrent use. A nil Arena
// allocates from the heap.
type Arena struct {
	pool *sync.Pool

	mu      sync.Mutex
	results []Result // its length is 0 unless it is in use
	free    [][]byte // buffers that are not in use
	used    [][]byte // buffers that Release makes available again
}

// NewArena returns an Arena for Options.Arena. The caller must call Release.
func (rd *Reader) NewArena() *Arena {
	if a, ok := rd.arenas.Get().(*Arena); ok {
		return a
	}
	return &Arena{pool: &rd.arenas}
}

// Release recycles the arena. The results of the reads that used it, including
// their encoded values, become invalid.
func (a *Arena) Release() {
	clear(a.results)
	a.results, a.free = a.results[:0], append(a.free, a.used...)
	clear(a.used)
	a.used = a.used[:0]
	a.pool.Put(a)
}

// newResults returns n zeroed results.
func (a *Arena) newResults(n int) []Result {
	if a == nil || n > maxArenaKeys {
		return make([]Result, n)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.results) > 0 || cap(a.results) < n {
		a.results = make([]Result, n)
	}
	a.results = a.results[:n]
	return a.results
}

// takeBuffer returns an empty buffer, which may be nil.
func (a *Arena) takeBuffer() (buf []byte) {
	if a == nil {
		return nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if n := len(a.free); n > 0 {
		buf, a.free[n-1], a.free = a.free[n-1], nil, a.free[:n-1]
	}
	return buf
}

// adoptBuffer makes buf available to takeBuffer after the next Release.
func (a *Arena) adoptBuffer(buf []byte) {
	if a == nil || cap(buf) == 0 || cap(buf) > maxArenaBuffer {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.used = append(a.used, buf[:0])
}
