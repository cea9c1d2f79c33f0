package store

import (
	"cmp"
	"slices"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	MaxPageBytes    = 2 << 20 // of entries in one reply, unless one entry alone is larger
	maxFingerprints = 1 << 20 // of one shard, half of what a request can carry; beyond it what is had travels again
)

// Fingerprint names an entry and its version.
func Fingerprint(e *bytestore.Entry) uint64 {
	o := OrderOf(e.Version)
	h := e.Hash
	for _, x := range [...]uint64{o.Write.Time, o.Write.Incarnation, o.Load.Time, o.Load.Incarnation} {
		h = ring.Mix(h ^ x)
	}
	return h
}

// Fingerprints lists what is held of a shard.
func (s *Store) Fingerprints(shard int) (fingerprints []uint64) {
	for it := s.LRU.Iterate(uint16(shard)); it.Next() && len(fingerprints) < maxFingerprints; {
		e := it.Entry()
		fingerprints = append(fingerprints, Fingerprint(&e))
	}
	return fingerprints
}

// DropIf drops the entries of a shard that pick names.
func (s *Store) DropIf(shard int, match func(e *bytestore.Entry) bool) {
	var dropped []bytestore.Key
	s.LRU.RemoveIf(uint16(shard), func(e bytestore.Entry) bool {
		if !match(&e) {
			return false
		}
		dropped = append(dropped, bytestore.Key{Hash: e.Hash, Namespace: e.Namespace, Name: string(e.Bytes)})
		return true
	})
	for _, k := range dropped {
		if ns := s.NamespaceByID(k.Namespace); ns != nil {
			ns.invalidateNear(k.Name)
		}
	}
}

// A page of a sync has the entries of some shards, at most SyncBytes of them
// unless it is one entry alone. A shard that does not fit is cut by the places of
// its entries, which are hashes of the keys with a seed that only the source
// knows: whatever the keys, no two have one place. An asker says where to go on
// as the source has told it.

// syncPlaces is above every place.
const positionLimit = 1 << 63

// SyncPlace returns the place of an entry, which is not zero.
func (s *Store) PagePosition(e *bytestore.Entry) uint64 {
	return s.KeyID(e.Namespace, e.Bytes)%(positionLimit-1) + 1
}

// A ShardCut is what a page has of one shard.
type ShardPage struct {
	MaxBytes      int  // bytes
	AllowOversize bool // one entry may be larger than the room
	Records       []byte
	Parts         []pagePart
	Limit         uint64 // places from here on are left to other pages; 0: none
}

// Wants reports whether an entry of a place may be on the page.
func (c *ShardPage) Accepts(position uint64) bool { return c.Limit == 0 || position < c.Limit }

// Add takes records with one more entry at their end, and now and then lets go
// of what will not be on the page.
func (c *ShardPage) Add(position uint64, records []byte) {
	c.Parts = append(c.Parts, pagePart{position, len(records) - len(c.Records)})
	c.Records = records
	if len(c.Records) > c.MaxBytes+MaxPageBytes {
		c.Trim()
	}
}

// Cut keeps the entries of the lowest places, as many as there is room for.
func (c *ShardPage) Trim() {
	if len(c.Records) <= c.MaxBytes {
		return
	}
	type located struct {
		pagePart
		from int
	}
	all := make([]located, len(c.Parts))
	from := 0
	for i, p := range c.Parts {
		all[i] = located{p, from}
		from += p.size
	}
	slices.SortFunc(all, func(a, b located) int { return cmp.Compare(a.position, b.position) })
	kept, size := 0, 0
	for kept < len(all) && (size+all[kept].size <= c.MaxBytes || kept == 0 && c.AllowOversize) {
		size += all[kept].size
		kept++
	}
	if kept < len(all) {
		c.Limit = all[kept].position
	}
	records := make([]byte, 0, size)
	c.Parts = c.Parts[:0]
	for _, p := range all[:kept] {
		records = append(records, c.Records[p.from:p.from+p.size]...)
		c.Parts = append(c.Parts, p.pagePart)
	}
	c.Records = records
}

type pagePart struct {
	position uint64
	size     int
}
