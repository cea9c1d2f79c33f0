package bytestore

// A spare copy is a loaded value whose first copy is in another Store; see
// Options.IsSpare. It saves a load only if the first copy is lost, so it is worth
// its memory only if the key is read often. Eviction treats it differently in
// three ways:
//
//  1. It needs spareReads reads to enter the main ring, and uses up that many
//     reads in each lap of the ring.
//  2. It is promoted with fewer reads only until the main ring first reaches
//     its target size. A new Store can fill up before the first reads are
//     reported to it, and would otherwise lose the copies of the hottest keys.
//  3. It is not recorded in the ghost table. A key that is loaded again has lost
//     its first copy too, so it is not hot.
const spareReads = 2

// isSpareCopy reports whether r is a spare copy.
func (s *Store) isSpareCopy(r record) bool {
	isLoaded := r.kind()&kindLoad != 0 && !s.isTombstone(r)
	return isLoaded && s.isSpare != nil && s.isSpare(int(r.shard()))
}

// readsPerLap returns the number of reads that r uses up to survive one pass of
// eviction.
func (s *Store) readsPerLap(r record) byte {
	if s.isSpareCopy(r) {
		return spareReads
	}
	return 1
}

// shouldPromoteSpare reports whether r, a spare copy at the tail of the small
// ring, should be promoted to the main ring.
func (g *segment) shouldPromoteSpare(s *Store, r record) bool {
	if g.warmedUp {
		return r.freq() >= spareReads
	}
	return r.freq() > 0 || g.shouldPromoteUnread(s, r)
}
