package bytestore

import (
	"hash/maphash"
	"math/rand/v2"
	"sync/atomic"
)

// An attacker may choose keys to slow the Store down, and the caller's hash
// function may make it easy to find keys with equal or similar hashes. The
// location of a record therefore depends on secret seeds.
//
// A key's primary location, which consists of a segment and a tag in that
// segment's index, is a keyed permutation of Key.Hash. If maxPerTag other keys
// have the same primary location when the key is inserted, it is stored at its
// secondary location, which is a keyed hash of the key's name. Each segment's
// overflowBits record the hashes that have overflowed. For those hashes, the
// secondary location is searched first.
//
// Many hashes share an overflow bit, so an attacker can set all of the bits. A new
// key therefore takes its primary location whenever there is room, even if its bit
// is set. Otherwise TouchHash, which cannot compute a secondary location, would
// miss every key that is inserted after such an attack.

// maxPerTag is the maximum number of records in an index that share a primary
// tag.
const maxPerTag = 2

// seeds holds the random hash seeds of a Store.
type seeds struct {
	xor    uint64
	factor uint64 // must be odd
	keys   maphash.Seed
}

func newSeeds() seeds {
	return seeds{xor: rand.Uint64(), factor: rand.Uint64() | 1, keys: maphash.MakeSeed()}
}

// mix scrambles a caller-supplied hash. It is the splitmix64 finalizer with a
// secret factor in place of the first constant.
func (s *seeds) mix(h uint64) uint64 {
	h ^= s.xor
	h = (h ^ h>>30) * s.factor
	h = (h ^ h>>27) * 0x94d049bb133111eb
	return h ^ h>>31
}

// tagOf returns the index tag for a mixed hash. The result is never 0.
func tagOf(h uint64) uint32 { return max(uint32(h), 1) }

// mixKey returns the mixed hash that determines the secondary location of k.
func (s *seeds) mixKey(k *Key) uint64 {
	var h uint64
	if k.Name != "" {
		h = maphash.String(s.keys, k.Name)
	} else {
		h = maphash.Bytes(s.keys, k.Bytes)
	}
	return s.mix(h + uint64(k.Namespace)*0x9e3779b97f4a7c15)
}

// overflowBits is a per-segment bitmap, indexed by mixed hash, in which a set
// bit means that keys with that hash may be at their secondary locations. Bits
// are set under the segment's lock and are never cleared. They may be read
// without the lock.
type overflowBits [4]atomic.Uint64

func (c *overflowBits) bit(h uint64) (word *atomic.Uint64, bit uint64) {
	return &c[h>>38%uint64(len(c))], h >> 32 % 64
}

func (c *overflowBits) has(h uint64) bool {
	w, bit := c.bit(h)
	return w.Load()>>bit&1 != 0
}

func (c *overflowBits) set(h uint64) {
	w, bit := c.bit(h)
	w.Or(1 << bit)
}

// locate finds k and returns its segment, index slot and record. The slot is -1
// if k is absent. The segment is returned locked in either case.
func (s *Store) locate(k *Key) (*segment, int, record) {
	h := s.mix(k.Hash)
	g := s.segment(h)
	if !g.overflow.has(h) {
		g.mu.Lock()
		slot, r := g.find(tagOf(h), k)
		if slot >= 0 || !g.overflow.has(h) {
			return g, slot, r
		}
		g.mu.Unlock()
	}
	// The primary and secondary locations need not be checked atomically. A key
	// never moves from one to the other, so if both lookups miss, the key was
	// absent at some moment between the two lookups.
	h2 := s.mixKey(k)
	g2 := s.segment(h2)
	g2.mu.Lock()
	if slot, r := g2.find(tagOf(h2), k); slot >= 0 {
		return g2, slot, r
	}
	g2.mu.Unlock()
	g.mu.Lock()
	slot, r := g.find(tagOf(h), k)
	return g, slot, r
}

// lock locks and returns the segment in which the key is stored or will be
// stored. An absent key may have its primary and secondary locations in two
// different segments. In that case both segments are locked and returned, so
// that no other goroutine can insert the key concurrently.
func (d *pendingPut) lock(s *Store) (in, other *segment) {
	h := s.mix(d.key.Hash)
	g := s.segment(h)
	if !g.overflow.has(h) {
		g.mu.Lock()
		if !g.overflow.has(h) {
			d.tag = tagOf(h)
			d.secondary = false
			d.slot, _ = g.find(d.tag, d.key)
			if d.slot >= 0 || g.index.count(d.tag) < maxPerTag {
				return g, nil
			}
			g.overflow.set(h)
		}
		g.mu.Unlock()
	}
	h2 := s.mixKey(d.key)
	g2 := s.segment(h2)
	d.tag = tagOf(h2)
	d.secondary = true
	g2.mu.Lock()
	d.slot, _ = g2.find(d.tag, d.key)
	if d.slot >= 0 {
		return g2, nil
	}
	if g2 == g {
		d.choosePrimary(g, tagOf(h))
		return g, nil
	}
	// Acquire both locks in segment order to avoid deadlock. Then repeat the
	// lookups, because the key may have been inserted in the meantime.
	g2.mu.Unlock()
	first := g
	last := g2
	if g.id > g2.id {
		first = g2
		last = g
	}
	first.mu.Lock()
	last.mu.Lock()
	d.slot, _ = g2.find(d.tag, d.key)
	if d.slot >= 0 {
		g.mu.Unlock()
		return g2, nil
	}
	if !d.choosePrimary(g, tagOf(h)) {
		return g2, g
	}
	if d.slot >= 0 {
		g2.mu.Unlock()
		return g, nil
	}
	return g, g2
}

// choosePrimary selects the key's primary location, which is the given tag in g, if
// the key is stored there or there is room for it. It reports whether it has done so.
// The key must be absent from its secondary location, and the segments of both
// locations must be locked, so that the key is never stored twice.
func (d *pendingPut) choosePrimary(g *segment, tag uint32) bool {
	slot, _ := g.find(tag, d.key)
	if slot < 0 && g.index.count(tag) >= maxPerTag {
		return false
	}
	d.tag = tag
	d.secondary = false
	d.slot = slot
	return true
}

// unlock releases the locks acquired by pendingPut.lock.
func unlock(in, other *segment) {
	in.mu.Unlock()
	if other != nil {
		other.mu.Unlock()
	}
}
