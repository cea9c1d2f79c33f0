package bytestore

import "slices"

// repackSteps is the maximum number of records that repacking examines per lock
// acquisition.
const repackSteps = 32

// repackNextSegment repacks the next segment in round-robin order. It moves each
// record from the tail of its ring to the head, as Compact does. That keeps the
// order of the records, and frees blocks as fast as it fills them.
func (s *Store) repackNextSegment() {
	p := &s.packing
	p.mu.Lock()
	p.repacked++
	repacked := p.repacked
	p.mu.Unlock()

	g := &s.segments[repacked%len(s.segments)]
	var b packBuffer
	for ring := range ringCount {
		g.mu.Lock()
		end := g.rings[ring].head
		g.mu.Unlock()
		for g.lockAndRepack(s, ring, end, &b) {
			s.enforceLimit() // Moving records may have allocated a block.
		}
	}
	s.releaseFresh(repacked)
}

// lockAndRepack locks the segment and repacks some of the records of a ring that
// precede the position end. It reports whether there were any.
func (g *segment) lockAndRepack(s *Store, ring int, end uint64, b *packBuffer) (found bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	r := &g.rings[ring]
	var freed int64
	for step := 0; step < repackSteps && freed >= -g.layout.blockCost && !r.empty() && r.tail < end; step++ {
		if rec := r.at(g.layout, r.tail); !rec.dead() {
			freed += g.repack(s, rec, refOf(ring, r.tail), b)
		}
		freed += g.processTail(s, ring, keepAll)
		found = true
	}
	s.used.Add(-freed)
	return found
}

// repack packs the value of rec with the current table of its namespace, if the
// value is plain or uses a wasteful table. In the second case, the value becomes plain
// unless another table suits it. repack returns the number of bytes freed, which may
// be negative.
func (g *segment) repack(s *Store, rec record, ref uint32, b *packBuffer) (freed int64) {
	l := g.namespaces.lookup(rec.namespace()).limit
	if l == nil {
		return 0
	}
	t := l.packer.table.Load()
	m := g.meta(rec, ringOfRef(ref))
	if rec.packed() {
		old := s.parsePacked(g.value(rec)).table
		if !old.isWasteful() {
			return 0
		}
		if old == t {
			l.packer.table.CompareAndSwap(t, nil)
			t = nil
		}
	} else if t == nil || !isPackCandidate(&m, len(g.value(rec))) {
		return 0
	}

	b.plain = g.appendValue(s, b.plain[:0], rec)
	k := g.keyOf(rec)
	d := &pendingPut{key: &k, meta: &m, value: b.plain, klen: k.len(), secondary: rec.secondary()}
	if b.pack(t, s.packableLen(l.id, &m, b.plain)) > 0 {
		d.value = b.packed
		d.isPacked = true
	} else if !rec.packed() {
		return 0
	}
	if rec.external() {
		k.Bytes = slices.Clone(k.Bytes) // The extent is freed before the key is written.
	}
	d.slot = g.index.find(g.tagOf(s, rec), ref)
	d.ring = ringOfRef(ref)
	d.external = d.maxInlineBytes() > g.layout.inlineMax
	var data []byte
	if d.external {
		data = newExtent(g.arena, &k, d.value)
	}
	g.store(s, d, data, &freed)
	return freed
}
