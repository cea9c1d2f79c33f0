package store

import (
	"unsafe"

	"github.com/peercache/peercache/internal/prefetch"
)

// PrefetchWrite tells that a key is about to be written, so that the waits for what a write changes overlap.
func (s *Store) PrefetchWrite(sp *Space, key string) {
	k := sp.Key(key)
	s.LRU.Prefetch(k.Hash)
	prefetch.ToWrite(uintptr(unsafe.Pointer(&s.Vectors.shards[k.Shard].last)))
}
