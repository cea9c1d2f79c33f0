package store

import (
	"unsafe"

	"github.com/peercache/peercache/internal/prefetch"
)

// PrefetchWrite starts to load the memory that a write of a key needs: its index slot and its shard's write number.
// The cache misses then overlap.
func (s *Store) PrefetchWrite(sp *Space, key string) {
	k := sp.Key(key)
	s.LRU.Prefetch(k.Hash)
	prefetch.ToWrite(uintptr(unsafe.Pointer(&s.Vectors.shards[k.Shard].last)))
}
