// Package tagtable records when each tag was last deleted. An entry is deleted
// if it carries a tag whose deletion is at or after the entry's AsOf timestamp, so
// deleting a tag does not have to wait for a scan of the entries.
//
// Every node has one table for all of its caches. Tables merge by taking the
// maximum of each row. Package replication sends new deletions to all members.
// Package repair merges the tables of members that have missed some, removes the
// deleted entries, and then drops old rows (watermarks.go).
package tagtable

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/task"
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
	// cacheBucketBits is the number of high bits of a tag that select an element of
	// Table.cacheSeqs. All tags of a cache have the same high bits.
	cacheBucketBits = 8
)

// A Table maps tags to the timestamps of their last deletions. It is safe for
// concurrent use.
type Table struct {
	maxBytes    func() int64
	addOverhead func(bytes int64)

	// Changed is fired after each change of the table.
	Changed task.Signal

	// seq counts the changes of the table, and latest is its highest timestamp.
	// They and epoch are written under mu.
	seq, latest, epoch atomic.Uint64
	// cacheSeqs holds the sequence number of the last change for each cache; see SeqOf.
	// Several caches may share an element, so that the array has a fixed size. The elements
	// are written under mu.
	cacheSeqs [1 << cacheBucketBits]atomic.Uint64
	// gapEnd is the timestamp that was last passed to NoteGap.
	gapEnd atomic.Uint64

	// mu may be acquired while a lock of the store is held. No other lock may be
	// acquired while mu is held.
	mu   sync.RWMutex
	rows map[protocol.Tag]row
	// log lists the changes of rows in order. A record is obsolete if its tag has
	// no row, or a row with another sequence number.
	log []change
	// watermarks holds the latest watermark of each member for each cache.
	watermarks map[watermarkKey]watermark
	// horizons maps a cache to the timestamp up to which this table may lack rows.
	horizons                   map[protocol.Tag]uint64
	rowDigest, watermarkDigest uint64 // sums of the hashes of all elements
	charged                    int64  // bytes that have been passed to addOverhead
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
	return &Table{
		maxBytes: maxBytes, addOverhead: addOverhead, rows: make(map[protocol.Tag]row),
		watermarks: make(map[watermarkKey]watermark), horizons: make(map[protocol.Tag]uint64),
	}
}

// Seq returns the sequence number of the table's last change, or 0 if no tag has
// ever been deleted. It takes no lock.
func (t *Table) Seq() uint64 { return t.seq.Load() }

// SeqOf returns a sequence number up to which another member must merge this table to
// have all deletions of the cache with the given keyspace. A change of another cache raises
// the result only if both caches share an element of cacheSeqs. SeqOf takes no lock.
func (t *Table) SeqOf(keyspace uint64) uint64 { return t.cacheSeq(protocol.AnyTag(keyspace)).Load() }

func (t *Table) cacheSeq(tag protocol.Tag) *atomic.Uint64 {
	return &t.cacheSeqs[tag>>(64-cacheBucketBits)]
}

// nextSeqLocked assigns the next sequence number to a change, records it as the last change
// of the cache to which tag belongs, and returns it.
func (t *Table) nextSeqLocked(tag protocol.Tag) uint64 {
	seq := t.seq.Add(1)
	t.cacheSeq(tag).Store(seq)
	return seq
}

// Latest returns the timestamp of the most recent deletion of any tag, or 0 if
// there is none. It takes no lock.
func (t *Table) Latest() uint64 { return t.latest.Load() }

// Covers reports whether a row deletes an entry with the given tags and
// timestamp. This check is sufficient for the entries in the local store, to
// which all dropped rows have been applied.
func (t *Table) Covers(tags protocol.Tags, timestamp uint64) bool {
	if tags == "" || timestamp > t.latest.Load() {
		return false
	}
	deletedAt, _ := t.lookup(tags)
	return timestamp <= deletedAt
}

// MayCover reports whether a row, or possibly a dropped row, deletes an entry
// from outside the local store.
func (t *Table) MayCover(e *protocol.Entry) bool {
	return t.Covers(e.Tags(), e.AsOf()) || t.IsUnverifiable(e)
}

// NoteGap records that this node may have missed deletions up to the given
// timestamp, because it was paused or cut off from other members.
func (t *Table) NoteGap(end uint64) { t.gapEnd.Store(end) }

// PredatesGap reports whether a deletion that this node has missed may apply to e.
// The local store needs no such check, because a shard counts as synced only after
// the missed deletions have been merged.
func (t *Table) PredatesGap(e *protocol.Entry) bool {
	return e.Tags() != "" && e.AsOf() <= t.gapEnd.Load()
}

// DeletedAt returns an upper bound on the timestamp of the most recent deletion
// of any of the tags, or 0 if there is none.
func (t *Table) DeletedAt(tags protocol.Tags) uint64 {
	deletedAt, horizon := t.lookup(tags)
	return max(deletedAt, horizon)
}

// lookup returns the highest timestamp in the rows of tags, and the horizon of
// their cache.
func (t *Table) lookup(tags protocol.Tags) (deletedAt, horizon uint64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for tag := range tags.All() {
		deletedAt = max(deletedAt, t.rows[tag].deletedAt)
		horizon = t.horizons[tag.Cache()]
	}
	return deletedAt, horizon
}

// Merge adds rows to the table, even if the table is full.
func (t *Table) Merge(rows []protocol.TagRow) {
	t.update(func() {
		for _, r := range rows {
			if r.DeletedAt > t.rows[r.Tag].deletedAt {
				t.latest.Store(max(t.latest.Load(), r.DeletedAt))
				t.setLocked(r.Tag, r.DeletedAt)
			}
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
		for k, w := range t.watermarks {
			w.DeletedAt = min(w.DeletedAt, limit)
			t.watermarks[k] = w
		}
		for cache, horizon := range t.horizons {
			t.horizons[cache] = min(horizon, limit)
		}
		t.latest.Store(min(t.latest.Load(), limit))
	})
}

// update calls modify with the lock held. It then compacts the log if necessary
// and reports the change in memory use. Rows above the capacity are about to be
// dropped, so they are not allowed to evict entries.
func (t *Table) update(modify func()) {
	t.mu.Lock()
	modify()
	if len(t.log) > 2*len(t.rows) {
		t.log = slices.Clone(slices.DeleteFunc(t.log, t.isObsoleteLocked))
	}
	grown := int64(min(len(t.rows), t.capacity())+len(t.watermarks))*rowBytes - t.charged
	t.charged += grown
	t.mu.Unlock()
	if grown != 0 {
		t.addOverhead(grown)
	}
	t.Changed.Fire()
}

func (t *Table) capacity() int {
	return int(min(max(t.maxBytes()/memoryShare/rowBytes, minRows), MaxRows))
}

func (t *Table) isObsoleteLocked(c change) bool { return t.rows[c.tag].seq != c.seq }

func (t *Table) setLocked(tag protocol.Tag, deletedAt uint64) {
	t.rowDigest += hashRow(tag, deletedAt) - hashRow(tag, t.rows[tag].deletedAt)
	seq := t.nextSeqLocked(tag)
	t.rows[tag] = row{deletedAt, seq}
	t.log = append(t.log, change{tag, seq})
}

// hashRow returns the contribution of a row to the digest, which is 0 for an
// absent row.
func hashRow(tag protocol.Tag, deletedAt uint64) uint64 {
	if deletedAt == 0 {
		return 0
	}
	return ring.Mix(uint64(tag) ^ ring.Mix(deletedAt))
}

// Digest returns a hash of the table's contents, which is 0 for an empty table.
func (t *Table) Digest() uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.digestLocked()
}

func (t *Table) digestLocked() uint64 { return t.rowDigest + t.watermarkDigest }

// Changes returns the next page of the changes that q asks for. same reports
// whether the table has the digest given in q, in which case the page is empty.
func (t *Table) Changes(q protocol.SyncTags) (page protocol.TagPage, same bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	page.After = q.After
	page.Seq = t.seq.Load()
	if q.Digest == t.digestLocked() {
		return page, true
	}
	// The receiver must get a watermark before it advances past the sequence numbers
	// of the dropped rows, or it would believe that it has merged the rows.
	page.Deletions.Watermarks = t.watermarksLocked(q.After)
	first, _ := slices.BinarySearchFunc(t.log, q.After+1, func(c change, seq uint64) int {
		return cmp.Compare(c.seq, seq)
	})
	for _, c := range t.log[first:] {
		if t.isObsoleteLocked(c) {
			continue
		}
		if len(page.Deletions.Rows) == protocol.MaxTagPageRows {
			page.Seq = c.seq - 1
			page.More = true
			break
		}
		r := protocol.TagRow{Tag: c.tag, DeletedAt: t.rows[c.tag].deletedAt}
		page.Deletions.Rows = append(page.Deletions.Rows, r)
	}
	return page, false
}
