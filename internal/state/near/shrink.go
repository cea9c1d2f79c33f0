package near

// shrinkTable halves the hash table of stripe i if it has more buckets than
// entries, and releases it if it is empty. The halved table is still too sparse
// to grow again (see growthCost).
func (n *Cache) shrinkTable(i int) {
	s := n.stripes[i].Load()
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	old := n.tables[i].Load()
	if old == nil || s.entries.Load() >= int64(len(old.buckets)) {
		return
	}
	s.ghosts = ghostFilter{} // the filter has one word per bucket
	if s.entries.Load() == 0 {
		s.queue = nil
		n.tables[i].Store(nil)
		n.bytes.Add(-int64(len(old.buckets)) * bucketBytes)
		return
	}
	// Concurrent readers may still be using the old table, so the entries are
	// copied, as in growTable. Two old buckets merge into each new bucket. If
	// their entries do not fit, the least used entries are evicted.
	t := &table{mask: old.mask >> 1, buckets: make([]bucket, len(old.buckets)/2)}
	for j := range t.buckets {
		to := &t.buckets[j]
		filled := 0
		// Copy the most used entries first. moved records the entries that
		// earlier passes have copied.
		var moved [2 * wayCount]bool
		for uses := maxUses; uses >= 0; uses-- {
			for k := range moved {
				from := &old.buckets[j+k/wayCount*len(t.buckets)]
				way := k % wayCount
				switch e := from.ways[way].Load(); {
				case e == nil || moved[k] || int(e.uses.Load()) < uses:
				case filled == wayCount:
					n.removeLocked(s, from, way)
				default:
					to.set(filled, e)
					moved[k] = true
					filled++
				}
			}
		}
	}
	n.tables[i].Store(t)
	n.bytes.Add(-int64(len(t.buckets)) * bucketBytes)
}
