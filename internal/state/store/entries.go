package store

import "github.com/peercache/peercache/internal/state/bytestore"

// Bytes returns the memory that the entries use.
func (s *Store) Bytes() int64 { return s.LRU.Bytes() }

// SetMaxBytes sets the memory limit of all entries, and evicts down to it.
func (s *Store) SetMaxBytes(n int64) { s.LRU.SetMaxBytes(n) }

// Limit returns the memory limit of a cache in bytes, or 0 if it has none.
func (s *Store) Limit(ns *Namespace) int64 { return s.LRU.NamespaceLimit(ns.ID) }

// SetLimit sets the memory limit of a cache in bytes. 0 removes it.
func (s *Store) SetLimit(ns *Namespace, n int64) { s.LRU.SetNamespaceLimit(ns.ID, n) }

// CanPutQuickly reports whether an entry of n bytes can be stored within
// microseconds, that is, without evicting many other entries.
func (s *Store) CanPutQuickly(ns *Namespace, n int) bool { return s.LRU.CanPutQuickly(ns.ID, n) }

// Iterate returns an iterator over the entries of all caches in a shard.
func (s *Store) Iterate(shard int) *bytestore.Iterator { return s.LRU.Iterate(uint16(shard)) }

// TouchHash counts a use, for eviction, of the entry whose key has a hash.
func (s *Store) TouchHash(hash uint64) { s.LRU.TouchHash(hash) }

// RenewHash extends the idle expiry of the entry whose key has a hash. It reports
// whether the entry is live, and whether it is still stored but has expired.
func (s *Store) RenewHash(hash uint64) (live, expired bool) { return s.LRU.RenewHash(hash) }
