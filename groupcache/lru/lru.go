// Package lru provides an LRU cache. It re-exports
// github.com/golang/groupcache/lru with type aliases, so that a migrating
// program only has to replace one import prefix. Like a Go map, a Cache keeps the
// keys and values that are added to it, so their memory must not be reused.
//
// For an LRU cache that is safe for concurrent use and limited by size in
// bytes, see the separate package github.com/peercache/peercache/lru. Groups do
// not require either package.
package lru

import original "github.com/golang/groupcache/lru"

type (
	// A Cache is an LRU cache. It is not safe for concurrent access.
	Cache = original.Cache

	// A Key may be any comparable value.
	Key = original.Key
)

// New returns a Cache that holds at most maxEntries entries. If maxEntries is
// zero, the cache has no limit and the caller is responsible for eviction.
func New(maxEntries int) *Cache { return original.New(maxEntries) }
