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
const watermarkShare = 32

// forgotten holds the GC watermarks of a shard. When a tombstone or another entry
// expires or is evicted, the watermark rises to its version, so that an older value
// of the key is still refused.
type gcState struct {
	mu         sync.Mutex         // may be taken under the locks of the bytestore.Store, and no lock under it
	watermarks version.Watermarks // guarded by mu
}

// Scope names a key to the floors of its shard. It takes no lock.
func (s *Store) Scope(k *bytestore.Key) version.Scope {
	return version.ScopeOf(s.Namespaces.keyspace(k.Namespace), k.Hash)
}

// Forget leaves a floor in place of a write of a key, before the write is dropped: a holder that missed it, or a member
// that was away, must not bring back what was before it.
func (s *Store) RaiseKeyWatermark(k *bytestore.Key, write version.Version) {
	if write.IsZero() || s.isCleared(k, version.OfWrite(write)) {
		return
	}
	watermark, f := version.Watermark{Scope: s.Scope(k), At: write}, s.gcStateOf(int(k.Shard))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.watermarks.Raise(watermark, s.maxWatermarks())
}

// RaiseGC takes over what another holder of a shard has forgotten.
func (s *Store) MergeGCWatermarks(shard int, to version.Watermarks) {
	if to.IsZero() {
		return
	}
	f := s.gcStateOf(shard)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.watermarks.Merge(to, s.maxWatermarks())
}

// GCFloors returns a copy of the GC floors of a shard.
func (s *Store) GCWatermarks(shard int) version.Watermarks {
	f := s.gc[shard].Load()
	if f == nil {
		return version.Watermarks{}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.watermarks.Clone()
}

// gcFloor returns a version at or above each write of a key that was forgotten.
func (s *Store) gcWatermark(k *bytestore.Key) version.Version {
	f := s.gc[k.Shard].Load()
	if f == nil {
		return version.Version{}
	}
	scope := s.Scope(k)
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.watermarks.Of(scope)
}

// floor returns the greater of a key's two floors. A floor is raised before what it stands for is dropped, so callers
// look for the entry first.
func (s *Store) watermark(k *bytestore.Key) version.Version {
	return version.Later(s.gcWatermark(k), s.keyClearWatermark(k))
}

func (s *Store) gcStateOf(shard int) *gcState {
	for {
		if f := s.gc[shard].Load(); f != nil {
			return f
		}
		s.gc[shard].CompareAndSwap(nil, new(gcState))
	}
}

// floorsRoom returns how many floors of caches and keys a shard may have.
func (s *Store) maxWatermarks() int {
	fit := s.Namespaces.maxBytes() / watermarkShare / ring.Shards / int64(unsafe.Sizeof(version.Watermark{}))
	return min(1<<bits.Len64(uint64(fit/2))-1, version.MaxWatermarks) // a slice grows by doubling, and one place stays free
}
