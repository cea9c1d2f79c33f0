package bytestore

import (
	"math"
	"time"

	"github.com/cespare/xxhash/v2"
)

// KeyOf returns the Key that Set and Get use for name. The Key is in namespace
// 0, and its hash and shard are derived from the xxhash of name.
func (s *Store) KeyOf(name string) Key {
	h := xxhash.Sum64String(name)
	return Key{Hash: h, Name: name, Shard: uint16(h % uint64(s.shards))}
}

// Set stores a copy of value under name. The entry does not expire, but may be
// evicted. The only possible errors are ErrTooLarge and ErrClosed.
func (s *Store) Set(name string, value []byte) error {
	return s.Put(s.KeyOf(name), Meta{}, value)
}

// SetTTL is like Set, but the entry expires after ttl. If ttl is zero or
// negative, the entry does not expire.
func (s *Store) SetTTL(name string, value []byte, ttl time.Duration) error {
	var m Meta
	if ttl > 0 {
		m.Expires = max(s.now(), 0)
		m.Expires += min(ttl, maxDuration-m.Expires)
	}
	return s.Put(s.KeyOf(name), m, value)
}

// Get returns a copy of the value stored under name and reports whether it was
// found. An empty value is returned as a non-nil slice.
func (s *Store) Get(name string) ([]byte, bool) {
	k := s.KeyOf(name)
	return s.ReadBrief(&k, new(BriefMeta), nil, math.MaxInt)
}

// Append appends the value stored under name to dst and reports whether it was
// found. It allocates only if dst has to grow.
func (s *Store) Append(dst []byte, name string) ([]byte, bool) {
	k := s.KeyOf(name)
	return s.ReadBrief(&k, new(BriefMeta), dst, math.MaxInt)
}

// Delete removes the entry stored under name and reports whether an unexpired
// entry existed.
func (s *Store) Delete(name string) bool {
	return s.Remove(s.KeyOf(name))
}
