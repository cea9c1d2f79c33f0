package store

import (
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
)

// Memory divides a node's memory limit between the store and the near caches.
// Overhead, which is the memory that caches use in addition to their entries,
// is deducted from the near caches first because they are only an optimization.
// Any remaining overhead is deducted from the store.
type Memory struct {
	member   *local.Member
	store    *Store
	maxValue int          // Config.MaxValueBytes
	size     atomic.Int64 // Config.MaxBytes, updated by Resize

	overhead        atomic.Int64 // total overhead of all caches, in bytes
	appliedOverhead atomic.Int64 // overhead at the last Rebalance; written under mu
	mu              sync.Mutex   // serializes Rebalance
}

// NewMemory returns a Memory with a limit of size bytes in total and maxValue
// bytes per value.
func NewMemory(member *local.Member, size int64, maxValue int) *Memory {
	m := &Memory{member: member, maxValue: maxValue}
	m.size.Store(size)
	return m
}

// NewStore creates the node's Store. It overrides the MaxBytes, NodeMaxBytes
// and AddOverhead fields of o.
func (m *Memory) NewStore(o Options) *Store {
	o.MaxBytes, o.NodeMaxBytes, o.AddOverhead = storeShare(m.Size()), m.Size, m.AddOverhead
	m.store = New(o)
	return m.store
}

// Size returns the memory limit for all caches combined, in bytes.
func (m *Memory) Size() int64 { return m.size.Load() }

// StoreBytes returns the part of Size that is available to stored entries.
func (m *Memory) StoreBytes() int64 { return storeShare(m.Size()) }

// Resize sets the memory limit for all caches combined, and redistributes the
// memory.
func (m *Memory) Resize(size int64) {
	m.size.Store(size)
	m.Rebalance()
}

// AddOverhead adds bytes, which may be negative, to the total overhead of the
// caches. It calls Rebalance once the total has drifted by more than 1/128 of
// the memory limit. The caller must not hold any lock.
func (m *Memory) AddOverhead(bytes int64) {
	drift := m.overhead.Add(bytes) - m.appliedOverhead.Load()
	if max(drift, -drift) > m.Size()/128 {
		m.Rebalance()
	}
}

// Rebalance recomputes the size limits of the store and of each near cache.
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

// storeShare returns the part of maxBytes that is allotted to the store. The
// memory left after storeShare and nearShare is for watermarks and in-flight
// data.
func storeShare(maxBytes int64) int64 { return maxBytes / 16 * 13 }

// nearShare returns the part of maxBytes that is allotted to the near caches
// and to overhead.
func nearShare(maxBytes int64) int64 { return maxBytes / 8 }

// minNearBytes is the smallest useful size of a near cache. Smaller near caches
// are disabled.
const minNearBytes = 1 << 10

// Used returns the number of bytes used by all caches, and the memory limit.
func (m *Memory) Used() (bytes, limit int64) {
	bytes = m.store.Bytes() + m.overhead.Load()
	for _, reg := range m.store.Namespaces.Registrations() {
		_, near := reg.NearStats()
		bytes += near
	}
	return bytes, m.Size()
}
