package tagtable

import (
	"cmp"
	"maps"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A table cannot keep every row. Once a row has been applied to the local store,
// it is needed only for entries that arrive later, and for members that have
// missed it. Dropped rows leave a summary for each of these purposes:
//
//   - The horizon of a cache is local. An arriving entry at or below the horizon
//     is rejected, unless its sender has applied the dropped rows; see Epoch.
//   - A watermark is merged into all tables. A member that has not merged the
//     dropped rows removes all older tagged entries of the cache.

type watermarkKey struct {
	cache  protocol.Tag
	origin uint64
}

type watermark struct {
	protocol.TagWatermark
	localSeq uint64 // sequence number of the change in this table
}

// Epoch returns a number that increases whenever the table drops rows or learns
// that it has missed rows. An entry that was valid during the current epoch can
// only have been deleted by a row that the table still has. Epoch takes no lock.
func (t *Table) Epoch() uint64 { return t.epoch.Load() }

// MayHaveDropped reports whether a dropped row may delete an entry with the
// given tags and timestamp, which was known to be valid in the given epoch.
func (t *Table) MayHaveDropped(tags protocol.Tags, timestamp, epoch uint64) bool {
	if tags == "" || epoch == t.Epoch() {
		return false
	}
	_, horizon := t.lookup(tags)
	return timestamp <= horizon
}

// IsUnverifiable reports whether a dropped row may delete e.
func (t *Table) IsUnverifiable(e *protocol.Entry) bool {
	return e.Meta != nil && t.MayHaveDropped(e.Meta.Tags, e.Version().Time, e.Meta.TagEpoch)
}

// IsCrowded reports whether it is time to drop rows.
func (t *Table) IsCrowded() bool { return t.size() > t.capacity()*3/4 }

// IsFull reports whether the table exceeds its capacity.
func (t *Table) IsFull() bool { return t.size() > t.capacity() }

func (t *Table) size() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.rows)
}

// Shrink drops old rows until the table is half full. It keeps the rows with
// sequence numbers above seq. self is the incarnation of this node. The function
// sweep must remove all entries that the table covers from the local store.
//
// Calls of Shrink must not overlap.
func (t *Table) Shrink(self, seq uint64, sweep func()) {
	var excess []change
	t.update(func() {
		// Raise the horizons first, so that no deleted entry is stored behind the sweep.
		for cache, changes := range t.excessLocked(seq) {
			w := t.watermarks[watermarkKey{cache, self}].TagWatermark
			w.Cache = cache
			w.Origin = self
			w.Seq = changes[len(changes)-1].seq
			for _, c := range changes {
				w.DeletedAt = max(w.DeletedAt, t.rows[c.tag].deletedAt)
			}
			t.raiseHorizonLocked(w)
			t.addWatermarkLocked(w)
			excess = append(excess, changes...)
		}
		t.trimWatermarksLocked()
	})
	sweep()
	t.update(func() {
		for _, c := range slices.DeleteFunc(excess, t.isObsoleteLocked) {
			t.rowDigest -= hashRow(c.tag, t.rows[c.tag].deletedAt)
			delete(t.rows, c.tag)
		}
		// A map never shrinks, and may have been far above the capacity.
		t.rows = maps.Collect(maps.All(t.rows))
	})
}

// excessLocked returns the rows to drop, by cache and oldest first. Each cache
// may keep an equal share of the rows, and also the room that smaller caches
// leave. A busy cache therefore does not displace the rows of a quiet cache.
func (t *Table) excessLocked(seq uint64) map[protocol.Tag][]change {
	byCache := make(map[protocol.Tag][]change)
	for _, c := range t.log {
		if c.seq <= seq && !t.isObsoleteLocked(c) {
			byCache[c.tag.Cache()] = append(byCache[c.tag.Cache()], c)
		}
	}
	caches := slices.SortedFunc(maps.Values(byCache), func(a, b []change) int {
		return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a[0].seq, b[0].seq))
	})
	clear(byCache)
	room := t.capacity() / 2
	for i, changes := range caches {
		keep := min(len(changes), room/(len(caches)-i))
		room -= keep
		if keep < len(changes) {
			byCache[changes[0].tag.Cache()] = changes[:len(changes)-keep]
		}
	}
	return byCache
}

// MergeWatermarks adds the watermarks of another table. merged maps a member to
// the sequence number up to which this table has merged the member's rows.
//
// The result maps each cache whose rows this table has missed to a timestamp. The
// caller must remove the cache's tagged entries up to that timestamp.
func (t *Table) MergeWatermarks(all []protocol.TagWatermark, merged map[uint64]uint64) map[protocol.Tag]uint64 {
	missed := make(map[protocol.Tag]uint64)
	t.update(func() {
		before := t.seq.Load()
		for _, w := range all {
			t.addWatermarkLocked(w)
		}
		t.trimWatermarksLocked()
		for _, w := range t.watermarksLocked(before) {
			if merged[w.Origin] < w.Seq {
				t.raiseHorizonLocked(w)
				missed[w.Cache] = max(missed[w.Cache], w.DeletedAt)
			}
		}
	})
	return missed
}

func (t *Table) raiseHorizonLocked(w protocol.TagWatermark) {
	t.latest.Store(max(t.latest.Load(), w.DeletedAt))
	t.horizons[w.Cache] = max(t.horizons[w.Cache], w.DeletedAt)
	t.epoch.Add(1)
	t.seq.Add(1) // makes near copies repeat their check
}

func (t *Table) addWatermarkLocked(w protocol.TagWatermark) {
	if k := (watermarkKey{w.Cache, w.Origin}); w.Seq > t.watermarks[k].Seq {
		t.removeWatermarkLocked(k)
		t.watermarks[k] = watermark{w, t.nextSeqLocked(w.Cache)}
		t.watermarkDigest += w.Hash()
	}
}

func (t *Table) removeWatermarkLocked(k watermarkKey) {
	if w, ok := t.watermarks[k]; ok {
		t.watermarkDigest -= w.Hash()
		delete(t.watermarks, k)
	}
}

// trimWatermarksLocked removes the oldest watermarks if there are too many, which
// happens as members are replaced. The newest watermark of each cache goes last,
// because a member that has missed an older watermark has usually missed the
// newest too.
func (t *Table) trimWatermarksLocked() {
	if len(t.watermarks) <= protocol.MaxTagWatermarks {
		return
	}
	all := t.watermarksLocked(0)
	slices.SortFunc(all, func(a, b protocol.TagWatermark) int {
		return cmp.Or(cmp.Compare(b.DeletedAt, a.DeletedAt), cmp.Compare(a.Hash(), b.Hash()))
	})
	var newest, older []watermarkKey
	seen := make(map[protocol.Tag]bool)
	for _, w := range all {
		k := watermarkKey{w.Cache, w.Origin}
		if seen[w.Cache] {
			older = append(older, k)
		} else {
			newest = append(newest, k)
			seen[w.Cache] = true
		}
	}
	for _, k := range slices.Concat(newest, older)[protocol.MaxTagWatermarks:] {
		t.removeWatermarkLocked(k)
	}
}

// Watermarks returns all watermarks, and the epoch for which they are complete.
func (t *Table) Watermarks() (all []protocol.TagWatermark, epoch uint64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.watermarksLocked(0), t.Epoch()
}

// watermarksLocked returns the watermarks that were added after the given
// sequence number.
func (t *Table) watermarksLocked(after uint64) (all []protocol.TagWatermark) {
	for _, w := range t.watermarks {
		if w.localSeq > after {
			all = append(all, w.TagWatermark)
		}
	}
	return all
}

// EpochOf returns the current epoch if the table's watermarks have the given sum
// of hashes, and 0 otherwise.
func (t *Table) EpochOf(watermarkDigest uint64) uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if watermarkDigest != t.watermarkDigest {
		return 0
	}
	return t.Epoch()
}
