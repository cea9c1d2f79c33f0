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

	mu         sync.Mutex
	results    []Result     // its length is 0 unless it is in use
	states     []fetchState // likewise
	callStates []callState  // likewise
	free       [][]byte     // buffers that are not in use
	used       [][]byte     // buffers that Release makes available again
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
	clear(a.callStates)
	a.callStates = a.callStates[:0]
	clear(a.states)
	a.states = a.states[:0]
	clear(a.results)
	a.results = a.results[:0]
	a.free = append(a.free, a.used...)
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
	return reuse(&a.results, n)
}

// newStates returns n zeroed states.
func (a *Arena) newStates(n int) []fetchState {
	if a == nil || n > maxArenaKeys {
		return make([]fetchState, n)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return reuse(&a.states, n)
}

// newCallStates returns n zeroed states.
func (a *Arena) newCallStates(n int) []callState {
	if a == nil || n > maxArenaKeys {
		return make([]callState, n)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return reuse(&a.callStates, n)
}

// reuse sets *s to n zeroed elements, and returns it. It allocates if *s is in use.
func reuse[T any](s *[]T, n int) []T {
	if len(*s) > 0 || cap(*s) < n {
		*s = make([]T, n)
	}
	*s = (*s)[:n]
	return *s
}

// takeBuffer returns an empty buffer, which may be nil.
func (a *Arena) takeBuffer() (buf []byte) {
	if a == nil {
		return nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if n := len(a.free); n > 0 {
		buf = a.free[n-1]
		a.free[n-1] = nil
		a.free = a.free[:n-1]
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
