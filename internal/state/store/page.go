package store

import (
	"cmp"
	"slices"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	SyncBytes = 2 << 20 // of entries in one reply, unless one entry alone is larger
	mostHave  = 1 << 20 // of one shard, half of what a request can carry; beyond it what is had travels again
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
func (s *Store) Fingerprints(shard int) (have []uint64) {
	for it := s.LRU.Iterate(uint16(shard)); it.Next() && len(have) < mostHave; {
		e := it.Entry()
		have = append(have, Fingerprint(&e))
	}
	return have
}

// DropIf drops the entries of a shard that pick names.
func (s *Store) DropIf(shard int, pick func(e *bytestore.Entry) bool) {
	var dropped []bytestore.Key
	s.LRU.RemoveIf(uint16(shard), func(e bytestore.Entry) bool {
		if !pick(&e) {
			return false
		}
		dropped = append(dropped, bytestore.Key{Hash: e.Hash, Space: e.Space, Name: string(e.Bytes)})
		return true
	})
	for _, k := range dropped {
		if ns := s.SpaceOf(k.Space); ns != nil {
			ns.forget(k.Name)
		}
	}
}

// A page of a sync has the entries of some shards, at most SyncBytes of them
// unless it is one entry alone. A shard that does not fit is cut by the places of
// its entries, which are hashes of the keys with a seed that only the source
// knows: whatever the keys, no two have one place. An asker says where to go on
// as the source has told it.

// syncPlaces is above every place.
const syncPlaces = 1 << 63

// SyncPlace returns the place of an entry, which is not zero.
func (s *Store) SyncPlace(e *bytestore.Entry) uint64 {
	return s.NameOf(e.Space, e.Bytes)%(syncPlaces-1) + 1
}

// A ShardCut is what a page has of one shard.
type ShardCut struct {
	Room    int  // bytes
	One     bool // one entry may be larger than the room
	Records []byte
	Parts   []cutPart
	Limit   uint64 // places from here on are left to other pages; 0: none
}

// Wants reports whether an entry of a place may be on the page.
func (c *ShardCut) Wants(place uint64) bool { return c.Limit == 0 || place < c.Limit }

// Add takes records with one more entry at their end, and now and then lets go
// of what will not be on the page.
func (c *ShardCut) Add(place uint64, records []byte) {
	c.Parts = append(c.Parts, cutPart{place, len(records) - len(c.Records)})
	c.Records = records
	if len(c.Records) > c.Room+SyncBytes {
		c.Cut()
	}
}

// Cut keeps the entries of the lowest places, as many as there is room for.
func (c *ShardCut) Cut() {
	if len(c.Records) <= c.Room {
		return
	}
	type located struct {
		cutPart
		from int
	}
	all := make([]located, len(c.Parts))
	from := 0
	for i, p := range c.Parts {
		all[i] = located{p, from}
		from += p.size
	}
	slices.SortFunc(all, func(a, b located) int { return cmp.Compare(a.place, b.place) })
	kept, size := 0, 0
	for kept < len(all) && (size+all[kept].size <= c.Room || kept == 0 && c.One) {
		size += all[kept].size
		kept++
	}
	if kept < len(all) {
		c.Limit = all[kept].place
	}
	records := make([]byte, 0, size)
	c.Parts = c.Parts[:0]
	for _, p := range all[:kept] {
		records = append(records, c.Records[p.from:p.from+p.size]...)
		c.Parts = append(c.Parts, p.cutPart)
	}
	c.Records = records
}

type cutPart struct {
	place uint64
	size  int
}
