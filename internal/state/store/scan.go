package store

import (
	"hash/crc32"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// eachValue calls f for the entries of a cache in a shard that are values. f runs with a lock
// held, may see one more than once, and sees its key only while it runs.
func (s *Store) eachValue(ns *Namespace, shard int, f func(e *bytestore.Entry)) {
	now := s.now()
	s.LRU.Visit(uint16(shard), func(e bytestore.Entry) {
		if e.Namespace == ns.ID && e.Flags&(protocol.FlagTombstone|protocol.FlagNegative) == 0 && (e.Expires == 0 || e.Expires > now) {
			f(&e)
		}
	})
}

// Count returns the number of keys of a cache that have a value in a shard, and a
// digest of these keys that is the same on every member.
func (s *Store) Count(ns *Namespace, shard int) protocol.ShardCount {
	var hashes []uint64
	s.eachValue(ns, shard, func(e *bytestore.Entry) {
		// The second hash keeps keys apart whose placement hashes collide.
		hashes = append(hashes, ring.Mix(e.Hash^ring.Mix(uint64(crc32.ChecksumIEEE(e.Bytes)))))
	})
	slices.Sort(hashes)
	count := protocol.ShardCount{Shard: shard}
	for _, hash := range slices.Compact(hashes) {
		count.Keys++
		count.Digest += hash
	}
	return count
}

// Keys returns the first keys of a cache that have a value in a shard, most of them at most, in
// order from a place on. next is the place of the first one that is left out; zero: there is none.
func (s *Store) Keys(ns *Namespace, shard int, from protocol.Cursor, limit int) (keys []string, next protocol.Cursor) {
	var found []protocol.Cursor
	trim := func() {
		slices.SortFunc(found, protocol.Cursor.Compare)
		found = slices.Compact(found)
		found = found[:min(len(found), limit+1)]
	}
	s.eachValue(ns, shard, func(e *bytestore.Entry) {
		if p := (protocol.Cursor{Hash: e.Hash, Key: string(e.Bytes)}); p.Compare(from) >= 0 {
			found = append(found, p)
		}
		if len(found) > 2*limit+1024 { // many more than a shard usually has
			trim()
		}
	})
	trim()
	if len(found) > limit {
		next, found = found[limit], found[:limit]
	}
	keys = make([]string, len(found))
	for i, p := range found {
		keys[i] = p.Key
	}
	return keys, next
}
