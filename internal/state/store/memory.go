package store

import (
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
)

// Memory is what the caches of a node may take. What they take beside their entries, for
// themselves and because they are used much, is taken from the decoded values first, which are a
// gain and no more, and then from the store.
type Memory struct {
	member   *local.Member
	store    *Store
	maxValue int          // Config.MaxValueBytes
	size     atomic.Int64 // Config.MaxBytes, SetMaxBytes

	cost   atomic.Int64 // what caches take beside their entries
	fitted atomic.Int64 // what store and near caches were bounded for; changed under mu
	mu     sync.Mutex   // held while they are bounded
}

// NewMemory returns the memory of a node with so many bytes, in which a value has maxValue at most.
func NewMemory(member *local.Member, size int64, maxValue int) *Memory {
	m := &Memory{member: member, maxValue: maxValue}
	m.size.Store(size)
	return m
}

// Connect makes the store of the node, which MaxBytes and Spend of the options are set for.
func (m *Memory) Connect(o Options) *Store {
	o.MaxBytes, o.Most, o.Spend = storeShare(m.Size()), m.Size, m.Spend
	m.store = New(o)
	return m.store
}

// Size returns the bound of all caches together.
func (m *Memory) Size() int64 { return m.size.Load() }

// Room returns how much of it entries may take.
func (m *Memory) Room() int64 { return storeShare(m.Size()) }

// Resize sets it.
func (m *Memory) Resize(size int64) {
	m.size.Store(size)
	m.Fit()
}

// Spend counts what a cache took, less than nothing for what it gave back. Bounds
// change when that is a part in 128 of all. No lock may be held.
func (m *Memory) Spend(bytes int64) {
	off := m.cost.Add(bytes) - m.fitted.Load()
	if max(off, -off) > m.Size()/128 {
		m.Fit()
	}
}

// Fit divides the memory among the store and the caches of this process.
func (m *Memory) Fit() {
	m.mu.Lock()
	defer m.mu.Unlock()
	size, cost := m.Size(), m.cost.Load()
	m.fitted.Store(cost)
	m.store.SetMaxBytes(max(storeShare(size)-max(cost-nearShare(size), 0), bytestore.MinMaxBytes))
	faces := m.store.Spaces.Faces()
	if len(faces) == 0 {
		return
	}
	near := max(nearShare(size)-cost, 0) / int64(len(faces))
	if near < nearLeast {
		near = 0
	}
	for _, f := range faces {
		f.Resize(near)
	}
}

// storeShare is what of MaxBytes is for the store; nearShare is for decoded
// values and the caches themselves; the rest is for floors and for what is on its way.
func storeShare(maxBytes int64) int64 { return maxBytes / 16 * 13 }

func nearShare(maxBytes int64) int64 { return maxBytes / 8 }

// nearLeast is the room of a near cache that is of use.
const nearLeast = 1 << 10

// Used returns what all caches take, and its bound.
func (m *Memory) Used() (bytes, most int64) {
	bytes = m.store.Bytes() + m.cost.Load()
	for _, f := range m.store.Spaces.Faces() {
		_, near := f.NearStats()
		bytes += near
	}
	return bytes, m.Size()
}
