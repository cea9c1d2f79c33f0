package bytestore

// In plain S3-FIFO, the main ring advances only when entries are promoted into
// it. If new entries are not read during their short stay in the small ring,
// nothing is promoted, and the main ring keeps its entries forever, even if they
// are never read again.
//
// That is the right response to a scan, in which each new entry is a fill: it
// follows a read that missed, so it has already served its reader. It is the
// wrong response to blind writes, which insert a key without a preceding miss,
// as in a session store, and whose readers are still to come. Blind writes
// therefore age the main ring. A lap of the ring is one pass of eviction over
// all its records. If a lap is still incomplete when the blind writes during it
// add up to maxLapAge times the cache size, the lap is overdue, and eviction
// takes records from the main ring until the lap is complete, whatever the
// target sizes of the rings. As in any lap, entries that have been read are
// reinserted and unread entries are evicted. The small ring takes over the freed
// memory.
//
// An entry that is read once per lap survives, and an entry that is no longer
// read is evicted within maxFreq+1 full laps. A workload that consists of fills
// does not age the main ring at all. A namespace with a limit of its own follows
// the same rule, relative to its own size (see evictNamespace).
//
// Frequent updates can delay an eviction beyond that bound. Compaction frees the
// overwritten records by reinserting the live entries, even if they are unread. It
// must not evict them, because it also runs when all entries fit.
const (
	// maxLapAge is the total size of blind writes, as a multiple of the cache
	// size, after which a lap of the main ring is overdue.
	maxLapAge = 1.3
	// sweepRate is the number of bytes of the main ring that eviction examines
	// (sweeps) per byte of blind writes while a lap is overdue. It spreads the
	// cost of the lap over many writes.
	sweepRate = 8

	// When an application writes a value after a miss, only one of the key's
	// owners has seen the miss, and the other owners see a blind write. Writes
	// therefore age the main ring only while the share that follows a miss is
	// below maxFillShare. This recognizes scans with up to four owners per key.
	maxFillShare = 0.2
	// fillShareWindow is the total size of the writes, as a fraction of the cache
	// size, over which the share that follows a miss is averaged.
	fillShareWindow = 0.125
)

// An aging tracks the current lap of a segment's main ring. Sizes are given as
// fractions of the memory that the average segment uses (see relativeSize).
type aging struct {
	lapEnd    uint64  // position in the main ring at which the lap is complete
	lapAge    float64 // size of the lap's blind writes, minus swept size / sweepRate
	fillShare float64 // moving average of the share of writes that follow a miss
}

// relativeSize returns n bytes as a fraction of the memory that the average
// segment uses.
func (s *Store) relativeSize(n int64) float64 {
	return float64(n) * float64(len(s.segments)) / float64(max(s.used.Load(), 1))
}

// recordWrite records a write of a new key. The afterMiss argument reports
// whether a read of the key has just missed. The result reports whether the
// write counts as blind.
func (a *aging) recordWrite(size float64, afterMiss bool) (blind bool) {
	weight := min(size/fillShareWindow, 1)
	// The lower bound avoids subnormal numbers, which make arithmetic slow.
	a.fillShare = max(a.fillShare*(1-weight), 1e-9)
	if afterMiss {
		a.fillShare += weight
	}
	if afterMiss || a.fillShare >= maxFillShare {
		return false
	}
	a.lapAge += size
	return true
}

// overdue reports whether the current lap of r, the main ring, is overdue. If
// the lap is complete, overdue starts the next one.
func (a *aging) overdue(r *ring) bool {
	if r.tail >= a.lapEnd {
		a.lapEnd = r.head
		a.lapAge = 0
	}
	return a.lapAge > maxLapAge
}

// recordSweep notes that eviction is examining a record of the given size
// because the lap is overdue.
func (a *aging) recordSweep(size float64) { a.lapAge -= size / sweepRate }

// recordCompaction records that compaction has removed a record of the given
// number of units from the tail of r, the main ring. Compaction does not evict
// unread entries, so it must not bring the end of the lap closer.
func (a *aging) recordCompaction(r *ring, units uint64) {
	a.lapEnd = min(a.lapEnd+units, r.head)
}

// A missTable remembers the tags of a segment's latest misses, so that a write
// can be recognized as a fill. It is direct-mapped, and a miss replaces any
// earlier miss in the same slot.
type missTable [64]uint16

// slot returns the slot for a tag and the nonzero value that represents the tag.
func (t *missTable) slot(tag uint32) (slot *uint16, fingerprint uint16) {
	return &t[tag%uint32(len(t))], uint16(tag>>16) | 1
}

// add adds a tag to the table and reports whether it was absent.
func (t *missTable) add(tag uint32) (added bool) {
	slot, fingerprint := t.slot(tag)
	added = *slot != fingerprint
	*slot = fingerprint
	return added
}

// remove removes a tag from the table and reports whether it was present.
func (t *missTable) remove(tag uint32) (removed bool) {
	slot, fingerprint := t.slot(tag)
	if *slot != fingerprint {
		return false
	}
	*slot = 0
	return true
}
