// Package tagtable records when each tag was last deleted. An entry is deleted
// if it carries a tag whose deletion is at or after the entry's version, so
// deleting a tag does not have to visit any entry.
//
// Every node has one table for all of its caches. Tables merge by taking the
// maximum of each row. Package replication sends new deletions to all members,
// and package repair merges the tables of members that have missed some.
package tagtable

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

const (
	// MaxRows is the capacity of a table on a node with enough memory.
	MaxRows = 1 << 16
	// minRows is the capacity of a table on the smallest nodes.
	minRows = 64
	// rowBytes is the approximate memory of a row, including its log records.
	rowBytes = 96
	// memoryShare limits a table to 1/memoryShare of the node's memory.
	memoryShare = 32
)

// A Table maps tags to the timestamps of their last deletions. It is safe for
// concurrent use.
//
// The table has a fixed capacity. When it overflows, its oldest rows collapse
// into a watermark, at which all tags count as deleted. An overflow therefore
// removes more entries than necessary, but never revives a deleted entry.
type Table struct {
	maxBytes    func() int64
	addOverhead func(bytes int64)

	// seq counts the changes of the table, and latest is its highest timestamp.
	// Both are written under mu.
	seq, latest atomic.Uint64
	overflows   atomic.Int64

	// mu may be acquired while a lock of the store is held. No other lock may be
	// acquired while mu is held.
	mu        sync.RWMutex
	rows      map[protocol.Tag]row // all rows are above the watermark
	watermark uint64
	// log lists the changes in order. A record is obsolete if its tag has no row,
	// or a row with another sequence number.
	log       []change
	rowDigest uint64 // sum of the hashes of all rows
}

type row struct{ deletedAt, seq uint64 }

type change struct {
	tag protocol.Tag
	seq uint64
}

// New returns an empty Table. maxBytes returns the memory limit of the node.
// addOverhead receives the changes in the table's memory use, and is called with
// no lock held.
func New(maxBytes func() int64, addOverhead func(bytes int64)) *Table {
	return &Table{maxBytes: maxBytes, addOverhead: addOverhead}
}

// Seq returns the sequence number of the table's last change, or 0 if no tag has
// ever been deleted. It takes no lock.
func (t *Table) Seq() uint64 { return t.seq.Load() }

// Latest returns the timestamp of the most recent deletion of any tag, or 0 if
// there is none. It takes no lock.
func (t *Table) Latest() uint64 { return t.latest.Load() }

// Overflows returns the number of times that the table has overflowed.
func (t *Table) Overflows() int64 { return t.overflows.Load() }

// Covers reports whether an entry with the given tags and version timestamp has
// been deleted.
func (t *Table) Covers(tags protocol.Tags, timestamp uint64) bool {
	return tags != "" && timestamp <= t.latest.Load() && timestamp <= t.DeletedAt(tags)
}

// CoversEntry reports whether e has been deleted.
func (t *Table) CoversEntry(e *protocol.Entry) bool { return t.Covers(e.Tags(), e.Version().Time) }

// DeletedAt returns the timestamp of the most recent deletion of any of the
// tags, or 0 if there is none.
func (t *Table) DeletedAt(tags protocol.Tags) (timestamp uint64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for tag := range tags.All() {
		timestamp = max(timestamp, t.watermark, t.rows[tag].deletedAt)
	}
	return timestamp
}

// Merge adds deletions to the table.
func (t *Table) Merge(d protocol.TagDeletions) {
	t.update(func() {
		t.latest.Store(max(t.latest.Load(), d.Latest()))
		t.raiseWatermarkLocked(d.Watermark)
		for _, r := range d.Rows {
			if r.DeletedAt > max(t.watermark, t.rows[r.Tag].deletedAt) {
				t.setLocked(r.Tag, r.DeletedAt)
			}
		}
		if capacity := t.capacity(); len(t.rows) > capacity {
			t.collapseLocked(capacity * 3 / 4)
		}
	})
}

// Clamp lowers all timestamps that are above limit to limit. It is needed after
// the node's clock has been wrong: a deletion that is dated in the future would
// keep removing new entries until that time.
func (t *Table) Clamp(limit uint64) {
	t.update(func() {
		for tag, r := range t.rows {
			if r.deletedAt > limit {
				t.setLocked(tag, limit)
			}
		}
		if t.watermark >= limit {
			// Reset the watermark first, so that raising it to limit also removes
			// the rows at or below limit.
			t.watermark = 0
			t.raiseWatermarkLocked(limit)
		}
		t.latest.Store(min(t.latest.Load(), limit))
	})
}

// update calls modify with the lock held. It then compacts the log if necessary
// and reports the change in memory use.
func (t *Table) update(modify func()) {
	t.mu.Lock()
	before := len(t.rows)
	modify()
	if len(t.log) > 2*len(t.rows) {
		t.log = slices.Clone(slices.DeleteFunc(t.log, t.isObsoleteLocked))
	}
	grown := len(t.rows) - before
	t.mu.Unlock()
	if grown != 0 {
		t.addOverhead(int64(grown) * rowBytes)
	}
}

func (t *Table) capacity() int {
	return int(min(max(t.maxBytes()/memoryShare/rowBytes, minRows), MaxRows))
}

func (t *Table) isObsoleteLocked(c change) bool { return t.rows[c.tag].seq != c.seq }

func (t *Table) setLocked(tag protocol.Tag, deletedAt uint64) {
	if t.rows == nil {
		t.rows = make(map[protocol.Tag]row)
	}
	t.rowDigest += hashRow(tag, deletedAt) - hashRow(tag, t.rows[tag].deletedAt)
	seq := t.seq.Add(1)
	t.rows[tag], t.log = row{deletedAt, seq}, append(t.log, change{tag, seq})
}

// hashRow returns the contribution of a row to the digest, which is 0 for an
// absent row.
func hashRow(tag protocol.Tag, deletedAt uint64) uint64 {
	if deletedAt == 0 {
		return 0
	}
	return ring.Mix(uint64(tag) ^ ring.Mix(deletedAt))
}

// raiseWatermarkLocked raises the watermark and removes the rows that it covers.
func (t *Table) raiseWatermarkLocked(watermark uint64) {
	if watermark <= t.watermark {
		return
	}
	t.watermark = watermark
	t.seq.Add(1)
	maps.DeleteFunc(t.rows, func(tag protocol.Tag, r row) bool {
		if r.deletedAt > watermark {
			return false
		}
		t.rowDigest -= hashRow(tag, r.deletedAt)
		return true
	})
}

// collapseLocked replaces the oldest rows with the watermark, so that at most
// keep rows remain.
func (t *Table) collapseLocked(keep int) {
	times := make([]uint64, 0, len(t.rows))
	for _, r := range t.rows {
		times = append(times, r.deletedAt)
	}
	slices.Sort(times)
	t.raiseWatermarkLocked(times[len(times)-keep-1])
	t.overflows.Add(1)
}

// Digest returns a hash of the table's contents, which is 0 for an empty table.
func (t *Table) Digest() uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.digestLocked()
}

func (t *Table) digestLocked() uint64 { return t.rowDigest + hashRow(0, t.watermark) }

// Changes returns the next page of the changes that q asks for. same reports
// whether the table has the digest given in q, in which case the page is empty.
func (t *Table) Changes(q protocol.SyncTags) (page protocol.TagPage, same bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	page.Seq = t.seq.Load()
	if q.Digest == t.digestLocked() {
		return page, true
	}
	page.Deletions.Watermark = t.watermark
	first, _ := slices.BinarySearchFunc(t.log, q.After+1, func(c change, seq uint64) int {
		return cmp.Compare(c.seq, seq)
	})
	for _, c := range t.log[first:] {
		if t.isObsoleteLocked(c) {
			continue
		}
		if len(page.Deletions.Rows) == protocol.MaxTagRows {
			page.Seq, page.More = c.seq-1, true
			break
		}
		r := protocol.TagRow{Tag: c.tag, DeletedAt: t.rows[c.tag].deletedAt}
		page.Deletions.Rows = append(page.Deletions.Rows, r)
	}
	return page, false
}
