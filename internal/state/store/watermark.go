package store

import (
	"math/bits"
	"sync"
	"unsafe"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// watermarkShare limits the memory used by per-cache and per-key GC watermarks
// to 1/watermarkShare of the node's MaxBytes.
const watermarkShare = 32

// A gcState holds the GC watermarks of a shard. When a tombstone or any other
// entry expires or is evicted, a watermark rises to the entry's version, so
// that older values of the key are still rejected.
type gcState struct {
	// mu may be acquired while a bytestore lock is held. No other lock may be
	// acquired while mu is held.
	mu         sync.Mutex
	watermarks version.Watermarks // guarded by mu
	// sweptAt is the timestamp of the latest DeleteTag that has caused a written
	// entry to be dropped. It is guarded by mu.
	sweptAt uint64
}

// Scope returns the scope that identifies k in the GC watermarks of its shard.
// It takes no lock.
func (s *Store) Scope(k *bytestore.Key) version.Scope {
	return version.ScopeOf(s.Namespaces.identity(k.Namespace).keyspace, k.Hash)
}

// RaiseKeyWatermark raises the GC watermark of k to the version of a write. It
// must be called before that write is dropped. The watermark prevents a replica
// that missed the write, or a rejoining member, from resurrecting an older
// value.
func (s *Store) RaiseKeyWatermark(k *bytestore.Key, write version.Version) {
	if write.IsZero() || s.isCleared(k, version.OfWrite(write)) {
		return
	}
	watermark := version.Watermark{Scope: s.Scope(k), At: write}
	f := s.gcStateOf(int(k.Shard))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.watermarks.Raise(watermark, s.maxWatermarks())
}

// recordSwept must be called before an entry is dropped. It updates sweptAt.
func (s *Store) recordSwept(e *bytestore.Entry) {
	if OrderOf(e.Version).IsWrite() && s.storedFreshness(&e.Meta, e.Value) == TagDeleted {
		_, m := SplitValue(e.Flags, e.Value)
		deletedAt := s.Tags.DeletedAt(m.Tags)
		f := s.gcStateOf(int(e.Shard))
		f.mu.Lock()
		defer f.mu.Unlock()
		f.sweptAt = max(f.sweptAt, deletedAt)
	}
}

// SweptAt returns an upper bound on the timestamp of a DeleteTag that has removed a
// written value of key from the store, or 0. Such a value may have had tags that a
// loaded value of the key does not have.
func (s *Store) SweptAt(ns *Namespace, key string) uint64 {
	k := ns.Key(key)
	if s.gcWatermark(&k).IsZero() {
		return 0
	}
	f := s.gcStateOf(int(k.Shard))
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.sweptAt
}

// MergeGCWatermarks merges another owner's GC watermarks for a shard into the
// local watermarks.
func (s *Store) MergeGCWatermarks(shard int, to version.Watermarks) {
	if to.IsZero() {
		return
	}
	f := s.gcStateOf(shard)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.watermarks.Merge(to, s.maxWatermarks())
}

// GCWatermarks returns a copy of the GC watermarks of a shard.
func (s *Store) GCWatermarks(shard int) version.Watermarks {
	f := s.gc[shard].Load()
	if f == nil {
		return version.Watermarks{}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.watermarks.Clone()
}

// gcWatermark returns the GC watermark of k. Every write to k that this node
// has dropped has a version at or below the result.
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

// watermark returns the higher of the GC watermark and the clear watermark of
// k. A watermark is raised before the entries it covers are dropped, so callers
// must look up the entry first and read the watermark second.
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

// maxWatermarks returns the limit on per-cache and per-key GC watermarks in one
// shard.
func (s *Store) maxWatermarks() int {
	fit := s.Namespaces.nodeLimit().Bytes / watermarkShare / ring.Shards / int64(unsafe.Sizeof(version.Watermark{}))
	// Round down to a power of two because slices grow by doubling, and leave
	// one element free.
	return min(1<<bits.Len64(uint64(fit/2))-1, version.MaxWatermarks)
}
