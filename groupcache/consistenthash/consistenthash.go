// Package consistenthash provides a consistent hash ring. It re-exports
// github.com/golang/groupcache/consistenthash with type aliases, so that a
// migrating program only has to replace one import prefix. A Map keeps the strings
// that are added to it, so their memory must not be reused.
//
// Package groupcache does not use this ring to place keys. Its cluster has its
// own routing table.
package consistenthash

import original "github.com/golang/groupcache/consistenthash"

type (
	// A Hash maps bytes to a position on the ring.
	Hash = original.Hash

	// A Map is a consistent hash ring. Calls to Get may run concurrently with
	// each other, but not with Add.
	Map = original.Map
)

// New returns an empty Map. The replicas argument is the number of positions
// that each key occupies on the ring. If fn is nil, crc32.ChecksumIEEE is used.
func New(replicas int, fn Hash) *Map { return original.New(replicas, fn) }
