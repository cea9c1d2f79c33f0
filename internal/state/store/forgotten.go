package store

import (
	"math/bits"
	"sync"
	"unsafe"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// floorsShare bounds the floors of caches and keys to one part in so many of MaxBytes.
const floorsShare = 32

// forgotten holds the GC watermarks of a shard. When a tombstone or another entry
// expires or is evicted, the watermark rises to its version, so that an older value
// of the key is still refused.
type forgotten struct {
	mu     sync.Mutex     // may be taken under the locks of the bytestore.Store, and no lock under it
	floors version.Floors // guarded by mu
}

// Scope names a key to the floors of its shard. It takes no lock.
func (s *Store) Scope(k *bytestore.Key) version.Scope {
	return version.ScopeOf(s.Spaces.keyspace(k.Space), k.Hash)
}

// Forget leaves a floor in place of a write of a key, before the write is dropped: a holder that missed it, or a member
// that was away, must not bring back what was before it.
func (s *Store) Forget(k *bytestore.Key, write version.Version) {
	if write.IsZero() || s.cleared(k, version.OfWrite(write)) {
		return
	}
	floor, f := version.Floor{Scope: s.Scope(k), At: write}, s.forgottenOf(int(k.Shard))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.floors.Raise(floor, s.floorsRoom())
}

// RaiseGC takes over what another holder of a shard has forgotten.
func (s *Store) RaiseGC(shard int, to version.Floors) {
	if to.IsZero() {
		return
	}
	f := s.forgottenOf(shard)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.floors.Merge(to, s.floorsRoom())
}

// GCFloors returns a copy of the GC floors of a shard.
func (s *Store) GCFloors(shard int) version.Floors {
	f := s.forgotten[shard].Load()
	if f == nil {
		return version.Floors{}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.floors.Clone()
}

// gcFloor returns a version at or above each write of a key that was forgotten.
func (s *Store) gcFloor(k *bytestore.Key) version.Version {
	f := s.forgotten[k.Shard].Load()
	if f == nil {
		return version.Version{}
	}
	scope := s.Scope(k)
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.floors.Of(scope)
}

// floor returns the greater of a key's two floors. A floor is raised before what it stands for is dropped, so callers
// look for the entry first.
func (s *Store) floor(k *bytestore.Key) version.Version {
	return version.Later(s.gcFloor(k), s.clearFloor(k))
}

func (s *Store) forgottenOf(shard int) *forgotten {
	for {
		if f := s.forgotten[shard].Load(); f != nil {
			return f
		}
		s.forgotten[shard].CompareAndSwap(nil, new(forgotten))
	}
}

// floorsRoom returns how many floors of caches and keys a shard may have.
func (s *Store) floorsRoom() int {
	fit := s.Spaces.max() / floorsShare / ring.Shards / int64(unsafe.Sizeof(version.Floor{}))
	return min(1<<bits.Len64(uint64(fit/2))-1, version.MaxFloors) // a slice grows by doubling, and one place stays free
}
