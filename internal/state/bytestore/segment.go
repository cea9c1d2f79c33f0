package bytestore

import (
	"sync"
	"sync/atomic"
)

// The two rings of a segment.
const (
	small = 0
	main  = 1
)

// segment is one independently locked part of a Store. Segments are chosen by hash, so that they fill evenly.
//
// A record is in one of the rings; it is live if the index points to it, dead otherwise, and a dead one says so. Every
// record, live or dead, is in the chain of its shard in its ring, which runs from the newest to the oldest. A chain needs
// no unlinking, since records leave a ring in the order in which they came: links past the tail are the end of the chain.
type segment struct {
	mu sync.Mutex // guards all below but the atomics

	readCounts // beside mu, so that a read writes one cache line

	// What each read needs, in few cache lines.
	overflow   overflowBits
	layout     *layout
	youngUnits uint32 // units behind the head of the small ring in which reads do not count
	index      index
	rings      [2]ring

	id         int         // in the Store
	dead       [2]uint64   // units of dead records in each ring
	heads      [2][]uint32 // low 31 bits of the position of the newest record of each chain, or noLink
	ghost      ghost       // of entries that were evicted
	split      split       // of the memory between the rings
	extents    extents
	namespaces namespaceTable
	hasEvicted bool   // has evicted since it was empty, so a ghost is of use
	warmedUp   bool   // the main ring has had its part of the memory since then
	unread     uint32 // entries that were not read and came to the end of the small ring

	// What the segment holds; written under mu, read by any goroutine.
	inline   atomic.Int64 // bytes of the blocks of both rings
	external atomic.Int64 // bytes of extents

	_ [72]byte // to whole cache lines, and an odd number of them: else all locks fall into few sets of the cache
}

// readCounts are what each read of a segment writes. They keep what it only reads off their cache line.
type readCounts struct {
	hits, misses uint64
	_            [40]byte
}

// at returns the record that a ref names.
func (g *segment) at(ref uint32) record {
	return g.rings[ref>>31].at(g.layout, uint64(ref&posMask))
}

// find returns the slot and record of a key that the index has by a tag, or -1.
func (g *segment) find(tag uint32, k *Key) (int, record) {
	x := &g.index
	if len(x.slots) == 0 {
		return -1, nil
	}
	for i := x.home(tag); ; {
		slot := x.slots[i]
		if slot == 0 {
			return -1, nil
		}
		if uint32(slot>>32) == tag {
			r := g.at(uint32(slot))
			r.prefetch()
			if r.namespace() == k.Namespace && k.equals(g.key(r)) {
				return i, r
			}
		}
		if i++; i == len(x.slots) {
			i = 0
		}
	}
}

// lookup is [Store.locate] for readers: an expired entry is none, and use counts a use.
func (s *Store) lookup(k *Key, countRead bool) (g *segment, i int, r record) {
	g, i, r = s.locate(k)
	if i >= 0 && r.kind()&kindExpiry != 0 {
		if r.expired(s.now) {
			i = -1
		} else if countRead && r.hasIdle() && r.renew(s.now(), renewSteps) && s.onRenew != nil {
			s.onRenew(r.hash())
		}
	}
	if countRead {
		if i < 0 {
			g.misses++
		} else {
			g.hits++
			g.recordRead(i, r)
		}
	}
	return g, i, r
}

// use counts a read of the record at a slot, unless that is young.
func (g *segment) recordRead(slot int, r record) {
	f := r.freq()
	if f == maxFreq {
		return
	}
	ref := uint32(g.index.slots[slot])
	if ref&mainBit == 0 && (uint32(g.rings[small].head)-ref)&posMask < g.youngUnits {
		return
	}
	r.setFreq(f + 1)
}

// ringOf returns the ring of the record at a slot.
func (g *segment) ringOf(slot int) int {
	return int(uint32(g.index.slots[slot]) >> 31)
}

func (g *segment) key(r record) []byte {
	if r.external() {
		return g.extents.key(r.extent())
	}
	return r.inlineKey()
}

func (g *segment) value(r record) []byte {
	if r.external() {
		return g.extents.value(r.extent())
	}
	return r.inlineValue()
}

// copyAndUnlock appends the value of a record to dst, and releases the segment's lock. The result is not nil.
func (g *segment) copyAndUnlock(r record, dst []byte) []byte {
	if r.external() {
		v := g.extents.value(r.extent())
		g.mu.Unlock() // an extent does not change
		if dst == nil {
			dst = []byte{}
		}
		return append(dst, v...)
	}
	v := r.inlineValue()
	if dst != nil {
		dst = append(dst, v...)
		g.mu.Unlock()
		return dst
	}
	dst = make([]byte, len(v)) // faster than append
	copy(dst, v)
	g.mu.Unlock()
	prefetchNext(dst)
	return dst
}

// meta returns the metadata of a record in the given ring.
func (g *segment) meta(r record, ring int) (m Meta) {
	r.readMeta(&m, ring)
	return m
}

// entry shows a record; its slices are the segment's.
func (g *segment) entry(r record, ring int) Entry {
	return Entry{
		Key:   Key{Hash: r.hash(), Namespace: r.namespace(), Shard: r.shard(), Bytes: g.key(r)},
		Meta:  g.meta(r, ring),
		Value: g.value(r),
	}
}

// tagOf returns the tag by which the index has a record.
func (g *segment) tagOf(s *Store, r record) uint32 {
	if r.secondary() {
		return tagOf(s.mixKey(&Key{Namespace: r.namespace(), Bytes: g.key(r)}))
	}
	return tagOf(s.mix(r.hash()))
}

// cost is what a record counts for in its space: itself, its extent and its share of the index.
func (g *segment) cost(r record) int64 {
	n := int64(r.units())*unit + slotBytes*5/4
	if r.external() {
		n += g.extents.cost(r.extent())
	}
	return n
}

// draft is an entry about to be stored.
type pendingPut struct {
	key       *Key
	meta      *Meta
	value     []byte
	klen      int
	frequency byte

	// What lock found.
	tag       uint32 // by which the index has it or is to have it
	secondary bool   // that is its second one
	slot      int    // of the entry that is there, or -1

	// What plan found.
	ring     int  // ring
	external bool // the record is external
}

// size returns the options and the units of the record for d.
func (d *pendingPut) size() (kind byte, units uint64) {
	kind, n := optionsOf(d.meta)
	if d.external {
		kind |= kindExternal
		n += recHeader + extentRefBytes
	} else {
		n += recHeader + d.klen + len(d.value)
	}
	if d.secondary {
		kind |= kindSecondary
	}
	return kind, uint64(n+unit-1) / unit
}

// entryCost is about what an entry with n bytes of key and value counts for in its space, and not less.
func entryCost(n int) int64 {
	return recHeader + maxOptionBytes + extentRefBytes + unit + slotBytes*5/4 + heapBytes(n)
}

// plan decides where d is to go and returns the bytes that have to be charged before it is stored, whatever its options
// turn out to be.
func (g *segment) plan(s *Store, d *pendingPut) (need int64) {
	maxSize := recHeader + maxOptionBytes + d.klen + len(d.value)
	if d.external = maxSize > g.layout.inlineMax; d.external {
		maxSize = recHeader + maxOptionBytes + extentRefBytes
		need += heapBytes(d.klen+len(d.value)) + g.extents.growthCost()
	}
	d.ring = small
	if d.slot >= 0 {
		d.ring = g.ringOf(d.slot)
	} else {
		if g.ghost.has(small, d.tag) || d.frequency > maxFreq {
			d.ring = main
		}
		if g.index.full() {
			need += heapBytes(g.index.nextSize() * slotBytes)
		}
	}
	if g.heads[0] == nil {
		need += g.layout.headBytes()
	}
	if !g.rings[d.ring].fits(g.layout, uint64(maxSize+unit-1)/unit) {
		need += g.layout.blockCost
	}
	if want := g.ghostTarget(); want > 0 {
		need += heapBytes(ghostLen(want) * ghostTagBytes)
	}
	return need
}

// wantGhost is how many tags a larger ghost should hold; 0: the one there is will do.
func (g *segment) ghostTarget() int {
	if want := g.index.n; g.hasEvicted && len(g.ghost.tags) < want-want/4 {
		return want
	}
	return 0
}

// prepare makes the tables ready for one more record, from the given funds, which suffice.
func (g *segment) prepare(s *Store, exists bool, reserved *int64) {
	if g.heads[0] == nil {
		*reserved -= g.layout.headBytes()
		g.heads = newHeads(g.layout)
	}
	if !exists && g.index.full() {
		old, next := len(g.index.slots), g.index.nextSize()
		*reserved -= heapBytes(next * slotBytes)
		g.index.resize(next)
		if old > 0 {
			*reserved += heapBytes(old * slotBytes)
		}
	}
	if want := g.ghostTarget(); want > 0 {
		if n := heapBytes(ghostLen(want) * ghostTagBytes); n <= *reserved {
			old := len(g.ghost.tags)
			*reserved -= n
			g.ghost.resize(want)
			if old > 0 {
				*reserved += heapBytes(old * ghostTagBytes)
			}
		}
	}
}

func newHeads(lay *layout) (heads [2][]uint32) {
	for r := range heads {
		heads[r] = make([]uint32, lay.headMask+1)
		for i := range heads[r] {
			heads[r][i] = noLink
		}
	}
	return heads
}

// push appends an empty record to a ring and to the chain of its shard.
func (g *segment) push(s *Store, to int, units uint64, shard uint16, reserved *int64) (record, uint32) {
	r := &g.rings[to]
	if !r.fits(g.layout, units) {
		*reserved -= g.layout.blockCost
		r.open(g.layout, s.pool.get(g.layout))
		g.updateYoungWindow()
		g.inline.Add(g.layout.blockCost)
		s.inline.Add(g.layout.blockCost)
	}
	rec, pos := r.push(g.layout, units)
	head := &g.heads[to][uint32(shard)&g.layout.headMask]
	low := uint32(pos) & posMask
	rec.setLink(*head)
	*head = low
	s.shardBitmap.set(shard, g.id)
	return rec, low | uint32(to)<<31
}

// store puts d where plan found that it belongs. For an external record data holds key and value.
func (g *segment) store(s *Store, d *pendingPut, data []byte, reserved *int64) {
	kind, units := d.size()
	k := d.key
	exists := d.slot >= 0
	var old record
	if exists {
		old = g.at(uint32(g.index.slots[d.slot]))
	}
	if exists && !d.external && !old.external() && old.shard() == k.Shard &&
		units <= old.units() && old.units()-units <= old.units()/8 {
		old.write(k, d.meta, kind|old.freq(), old.units(), d.value, 0)
		return
	}
	g.prepare(s, exists, reserved)
	counts := g.namespaces.getOrCreate(s, k.Namespace)
	freq := d.frequency & maxFreq
	if exists {
		freq = max(freq, old.freq())
		counts.add(-1, -g.cost(old))
		*reserved += g.markDead(s, old, d.ring)
	}
	var extent uint32
	if d.external {
		*reserved -= g.extents.growthCost()
		extent = g.extents.add(data, d.klen)
		*reserved -= g.chargeExtent(s, extent, d.ring)
	}
	rec, ref := g.push(s, d.ring, units, k.Shard, reserved)
	rec.write(k, d.meta, kind|freq, units, d.value, extent)
	if exists {
		g.index.set(d.slot, ref)
	} else {
		g.index.add(d.tag, ref)
		g.recordInsert(d.tag)
	}
	counts.add(1, g.cost(rec))
}

// charge counts an extent as held by a ring, and returns what it costs.
func (g *segment) chargeExtent(s *Store, extent uint32, ring int) int64 {
	cost := g.extents.cost(extent)
	s.external[ring].Add(cost)
	g.external.Add(cost)
	return cost
}

// bury marks a record dead and lets go of its extent. It returns the bytes this frees.
func (g *segment) markDead(s *Store, r record, ring int) (freed int64) {
	if r.external() {
		freed = g.extents.remove(r.extent())
		s.external[ring].Add(-freed)
		g.external.Add(-freed)
	}
	r[recKind] |= kindDead
	g.dead[ring] += r.units()
	return freed
}

// remove takes the record at slot out. It returns the bytes this frees.
func (g *segment) remove(s *Store, slot int, r record) int64 {
	ring := g.ringOf(slot)
	g.namespaces.getOrCreate(s, r.namespace()).add(-1, -g.cost(r))
	g.index.remove(slot)
	return g.markDead(s, r, ring)
}
