package bytestore

// SetMaxBytes changes the bound, as Options.MaxBytes says. If it became smaller, entries have been evicted by the time
// SetMaxBytes returns. Where the bound changes by much, the segments are laid out anew, one after the other: each is
// locked for the time it takes to copy its records. The number of segments stays as it was made, so that a Store
// that is to grow a hundredfold had better be made with more (Options.Segments); one segment holds up to 6 GiB.
func (s *Store) SetMaxBytes(n int64) {
	s.resizeMu.Lock()
	defer s.resizeMu.Unlock()
	n = s.clampMaxBytes(n)
	lay, old := newLayout(&s.geometry, n), s.layout.Load()
	if b := old.blockBytes; lay.blockBytes < 4*b && b < 4*lay.blockBytes {
		s.setLimit(n, old)
		s.enforceLimit()
		return
	}
	// A smaller bound holds from now on; a greater one only helps when the new blocks have room.
	s.setLimit(n, lay)
	s.pool.reset(lay)
	share := s.limit.Load() / int64(len(s.segments))
	for i := range s.segments {
		g := &s.segments[i]
		for {
			over := g.inline.Load() + g.external.Load() - share
			if over <= 0 || !g.lockAndReclaim(s, over) {
				break
			}
		}
		g.mu.Lock()
		s.used.Add(-g.relayout(s, lay))
		g.mu.Unlock()
	}
	s.enforceLimit()
}

// settle evicts until the bound holds.
func (s *Store) enforceLimit() {
	_ = s.acquire(s.fullest(), 0)
}

// reshape lays a segment out anew. It returns the bytes this frees, which may be less than none.
func (g *segment) relayout(s *Store, lay *layout) (freed int64) {
	if g.index.n == 0 {
		for i := range g.rings {
			for !g.rings[i].empty() {
				freed += g.processTail(s, i, false) // there are dead records only
			}
		}
		freed += g.releaseTables(s)
		g.layout = lay
		g.startRings(g.rings)
		return freed
	}
	old, rings := g.layout, g.rings
	freed += old.headBytes() - lay.headBytes()
	g.layout = lay
	g.startRings(rings)
	g.heads = newHeads(lay)
	g.dead = [2]uint64{}
	// The new index takes the place of the old one, since refs into the old rings and into the new may be alike.
	slots := g.index.slots
	g.index.reset(make([]uint64, len(slots)))
	for i := range rings {
		for r := &rings[i]; !r.empty(); {
			rec := r.at(old, r.tail)
			units := rec.units()
			if !rec.dead() {
				freed += g.migrate(s, rec, i)
			}
			if r.pop(old, units) != nil {
				g.inline.Add(-old.blockCost)
				s.inline.Add(-old.blockCost)
				freed += old.blockCost
			}
		}
	}
	return freed
}

// startRings begins empty rings beyond the positions of the old ones, so that no old position is taken for a new one.
func (g *segment) startRings(old [2]ring) {
	for i := range g.rings {
		n := (old[i].head + g.layout.blockMask) &^ g.layout.blockMask
		g.rings[i] = ring{head: n, tail: n}
	}
}

// adopt appends a copy of a record of the old layout to a ring. It returns the bytes this frees.
func (g *segment) migrate(s *Store, rec record, to int) (freed int64) {
	tag := g.tagOf(s, rec)
	units := rec.units()
	if int(units)*unit <= g.layout.inlineMax || rec.external() {
		next, ref := g.push(s, to, units, rec.shard(), &freed)
		copy(next[recLink+4:units*unit], rec[recLink+4:])
		g.index.add(tag, ref)
		return freed
	}
	key, value := rec.inlineKey(), rec.inlineValue()
	data := append(append(make([]byte, 0, len(key)+len(value)), key...), value...)
	body := rec.body()
	counts := g.namespaces.getOrCreate(s, rec.namespace())
	before := g.cost(rec)
	freed -= g.extents.growthCost()
	extent := g.extents.add(data, len(key))
	freed -= g.chargeExtent(s, extent, to)
	units = uint64(body+extentRefBytes+unit-1) / unit
	next, ref := g.push(s, to, units, rec.shard(), &freed)
	copy(next[recLink+4:body], rec[recLink+4:])
	next[recKind] |= kindExternal
	le.PutUint16(next[recSize:], uint16(units))
	le.PutUint32(next[recKeyLen:], 0)
	le.PutUint32(next[body:], extent)
	g.index.add(tag, ref)
	counts.add(0, g.cost(next)-before)
	return freed
}
