package store

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// Vectors tell, for each shard, how much of each stamper's writes this node
// has applied. A stamper numbers its writes to a shard 1, 2, 3, so a holder
// that missed one sees a gap, and two holders see by comparing their marks
// which of them lacks something (version vectors; Parker et al., "Detection of
// Mutual Inconsistency in Distributed Systems", 1983). Fills are numbered as
// writes are.
type Vectors struct {
	self   uint64
	dirty  atomic.Bool // something may have changed in some shard since News was called
	shards [ring.Shards]Vector
}

// Number gives a write that this node has applied its number. It takes no lock: the write is marked when the marks
// are needed.
func (vs *Vectors) NextSeq(shard int) uint64 {
	seq := vs.shards[shard].lastSeq.Add(1)
	vs.setDirty()
	return seq
}

// lock locks the vector of a shard, and marks the writes that were numbered since it was locked last.
func (vs *Vectors) lock(shard int) *Vector {
	v := &vs.shards[shard]
	v.mu.Lock()
	if last := v.lastSeq.Load(); last > v.recordedSeq {
		v.originLocked(vs.self).Add(version.Span{First: v.recordedSeq + 1, Last: last})
		v.recordedSeq = last
	}
	return v
}

// Dropped counts how often a shard was.
func (vs *Vectors) DropCount(shard int) uint32 { return vs.shards[shard].drops.Load() }

// Saw notes that another stamper's write was applied. The number 0 is none. dropped is what Dropped returned before that:
// a write that went with its shard leaves no mark.
func (vs *Vectors) Record(shard int, dropped uint32, origin, seq uint64) {
	if seq == 0 || origin == vs.self {
		return
	}
	v := vs.lock(shard)
	defer v.mu.Unlock()
	if v.drops.Load() == dropped {
		v.originLocked(origin).Add(version.Span{First: seq, Last: seq})
		vs.markChanged(v)
	}
}

// Adopt notes that all that marks tell of was applied.
func (vs *Vectors) Merge(shard int, vector []version.VectorEntry) {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	for _, m := range vector {
		local := v.originLocked(m.Origin)
		if m.UpTo > 0 {
			local.Add(version.Span{First: 1, Last: m.UpTo})
		}
		for _, n := range m.Beyond {
			local.Add(n)
		}
	}
	vs.markChanged(v)
}

// IsBare reports whether nothing was applied.
func (vs *Vectors) IsEmpty(shard int) bool {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	return len(v.origins) == 0
}

// Marks returns how far this node is.
func (vs *Vectors) VersionVector(shard int) []version.VectorEntry {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	vector := slices.Clone(v.origins)
	for i := range vector {
		vector[i].Beyond = slices.Clone(vector[i].Beyond)
	}
	return vector
}

// Drop forgets what was applied. It is called when the shard has been emptied.
func (vs *Vectors) Drop(shard int) {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	v.origins = nil
	v.drops.Add(1)
	vs.markChanged(v)
}

// Touch makes the others compare a shard although no write came.
func (vs *Vectors) Touch(shard int) { vs.markChanged(&vs.shards[shard]) }

// changed makes the others compare a shard. The shard's count goes first: a goroutine that is told of
// news sees it too.
func (vs *Vectors) markChanged(v *Vector) {
	v.changes.Add(1)
	vs.setDirty()
}

// tell notes that there is news. What is noted already is not written again, or all writes would share it.
func (vs *Vectors) setDirty() {
	if !vs.dirty.Load() {
		vs.dirty.Store(true)
	}
}

// News reports whether something may have changed in some shard since it was called last.
func (vs *Vectors) TakeDirty() bool { return vs.dirty.Swap(false) }

// Changes returns a number that is another one whenever the marks of a shard changed.
func (vs *Vectors) ChangeCount(shard int) uint32 {
	v := &vs.shards[shard]
	return v.changes.Load() + uint32(v.lastSeq.Load())
}

// A Vector is that of one shard. The zero vector holds nothing.
type Vector struct {
	lastSeq atomic.Uint64 // the greatest number that this node gave, kept when the shard is dropped
	changes atomic.Uint32 // counts what may have changed beside last, for the goroutines that compare
	drops   atomic.Uint32 // counts how often it was dropped

	mu          sync.Mutex
	recordedSeq uint64                // guarded by mu; up to which number these were marked
	origins     []version.VectorEntry // guarded by mu
}

// ofLocked returns the mark of a stamper. When there are too many
// stampers it forgets the one that started first: the members are asked about
// its writes once more if need be.
func (v *Vector) originLocked(origin uint64) *version.VectorEntry {
	i := slices.IndexFunc(v.origins, func(m version.VectorEntry) bool { return m.Origin == origin })
	if i >= 0 {
		return &v.origins[i]
	}
	if len(v.origins) == version.MaxOrigins {
		oldest := 0
		for i := range v.origins {
			if v.origins[i].Origin < v.origins[oldest].Origin {
				oldest = i
			}
		}
		v.origins[oldest] = version.VectorEntry{Origin: origin}
		return &v.origins[oldest]
	}
	v.origins = append(v.origins, version.VectorEntry{Origin: origin})
	return &v.origins[len(v.origins)-1]
}
