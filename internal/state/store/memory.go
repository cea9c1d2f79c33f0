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

	overhead        atomic.Int64 // what caches take beside their entries
	appliedOverhead atomic.Int64 // what store and near caches were bounded for; changed under mu
	mu              sync.Mutex   // held while they are bounded
}

// NewMemory returns the memory of a node with so many bytes, in which a value has maxValue at most.
func NewMemory(member *local.Member, size int64, maxValue int) *Memory {
	m := &Memory{member: member, maxValue: maxValue}
	m.size.Store(size)
	return m
}

// Connect makes the store of the node, which MaxBytes and Spend of the options are set for.
func (m *Memory) NewStore(o Options) *Store {
	o.MaxBytes, o.NodeMaxBytes, o.AddOverhead = storeShare(m.Size()), m.Size, m.AddOverhead
	m.store = New(o)
	return m.store
}

// Size returns the bound of all caches together.
func (m *Memory) Size() int64 { return m.size.Load() }

// Room returns how much of it entries may take.
func (m *Memory) StoreBytes() int64 { return storeShare(m.Size()) }

// Resize sets it.
func (m *Memory) Resize(size int64) {
	m.size.Store(size)
	m.Rebalance()
}

// Spend counts what a cache took, less than nothing for what it gave back. Bounds
// change when that is a part in 128 of all. No lock may be held.
func (m *Memory) AddOverhead(bytes int64) {
	drift := m.overhead.Add(bytes) - m.appliedOverhead.Load()
	if max(drift, -drift) > m.Size()/128 {
		m.Rebalance()
	}
}

// Fit divides the memory among the store and the caches of this process.
func (m *Memory) Rebalance() {
	m.mu.Lock()
	defer m.mu.Unlock()
	size, cost := m.Size(), m.overhead.Load()
	m.appliedOverhead.Store(cost)
	m.store.SetMaxBytes(max(storeShare(size)-max(cost-nearShare(size), 0), bytestore.MinMaxBytes))
	regs := m.store.Namespaces.Registrations()
	if len(regs) == 0 {
		return
	}
	near := max(nearShare(size)-cost, 0) / int64(len(regs))
	if near < minNearBytes {
		near = 0
	}
	for _, reg := range regs {
		reg.ResizeNear(near)
	}
}

// storeShare is what of MaxBytes is for the store; nearShare is for decoded
// values and the caches themselves; the rest is for floors and for what is on its way.
func storeShare(maxBytes int64) int64 { return maxBytes / 16 * 13 }

func nearShare(maxBytes int64) int64 { return maxBytes / 8 }

// nearLeast is the room of a near cache that is of use.
const minNearBytes = 1 << 10

// Used returns what all caches take, and its bound.
func (m *Memory) Used() (bytes, limit int64) {
	bytes = m.store.Bytes() + m.overhead.Load()
	for _, reg := range m.store.Namespaces.Registrations() {
		_, near := reg.NearStats()
		bytes += near
	}
	return bytes, m.Size()
}
