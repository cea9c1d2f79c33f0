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
	news   atomic.Bool // something may have changed in some shard since News was called
	shards [ring.Shards]Vector
}

// Number gives a write that this node has applied its number. It takes no lock: the write is marked when the marks
// are needed.
func (vs *Vectors) Number(shard int) uint64 {
	number := vs.shards[shard].last.Add(1)
	vs.tell()
	return number
}

// lock locks the vector of a shard, and marks the writes that were numbered since it was locked last.
func (vs *Vectors) lock(shard int) *Vector {
	v := &vs.shards[shard]
	v.mu.Lock()
	if last := v.last.Load(); last > v.marked {
		v.ofLocked(vs.self).Add(version.Span{First: v.marked + 1, Last: last})
		v.marked = last
	}
	return v
}

// Dropped counts how often a shard was.
func (vs *Vectors) Dropped(shard int) uint32 { return vs.shards[shard].dropped.Load() }

// Saw notes that another stamper's write was applied. The number 0 is none. dropped is what Dropped returned before that:
// a write that went with its shard leaves no mark.
func (vs *Vectors) Saw(shard int, dropped uint32, stamper, number uint64) {
	if number == 0 || stamper == vs.self {
		return
	}
	v := vs.lock(shard)
	defer v.mu.Unlock()
	if v.dropped.Load() == dropped {
		v.ofLocked(stamper).Add(version.Span{First: number, Last: number})
		vs.changed(v)
	}
}

// Adopt notes that all that marks tell of was applied.
func (vs *Vectors) Adopt(shard int, marks []version.Mark) {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	for _, m := range marks {
		mine := v.ofLocked(m.Stamper)
		if m.UpTo > 0 {
			mine.Add(version.Span{First: 1, Last: m.UpTo})
		}
		for _, n := range m.Beyond {
			mine.Add(n)
		}
	}
	vs.changed(v)
}

// IsBare reports whether nothing was applied.
func (vs *Vectors) IsBare(shard int) bool {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	return len(v.stampers) == 0
}

// Marks returns how far this node is.
func (vs *Vectors) Marks(shard int) []version.Mark {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	marks := slices.Clone(v.stampers)
	for i := range marks {
		marks[i].Beyond = slices.Clone(marks[i].Beyond)
	}
	return marks
}

// Drop forgets what was applied. It is called when the shard has been emptied.
func (vs *Vectors) Drop(shard int) {
	v := vs.lock(shard)
	defer v.mu.Unlock()
	v.stampers = nil
	v.dropped.Add(1)
	vs.changed(v)
}

// Touch makes the others compare a shard although no write came.
func (vs *Vectors) Touch(shard int) { vs.changed(&vs.shards[shard]) }

// changed makes the others compare a shard. The shard's count goes first: a goroutine that is told of
// news sees it too.
func (vs *Vectors) changed(v *Vector) {
	v.changes.Add(1)
	vs.tell()
}

// tell notes that there is news. What is noted already is not written again, or all writes would share it.
func (vs *Vectors) tell() {
	if !vs.news.Load() {
		vs.news.Store(true)
	}
}

// News reports whether something may have changed in some shard since it was called last.
func (vs *Vectors) News() bool { return vs.news.Swap(false) }

// Changes returns a number that is another one whenever the marks of a shard changed.
func (vs *Vectors) Changes(shard int) uint32 {
	v := &vs.shards[shard]
	return v.changes.Load() + uint32(v.last.Load())
}

// A Vector is that of one shard. The zero vector holds nothing.
type Vector struct {
	last    atomic.Uint64 // the greatest number that this node gave, kept when the shard is dropped
	changes atomic.Uint32 // counts what may have changed beside last, for the goroutines that compare
	dropped atomic.Uint32 // counts how often it was dropped

	mu       sync.Mutex
	marked   uint64         // guarded by mu; up to which number these were marked
	stampers []version.Mark // guarded by mu
}

// ofLocked returns the mark of a stamper. When there are too many
// stampers it forgets the one that started first: the members are asked about
// its writes once more if need be.
func (v *Vector) ofLocked(stamper uint64) *version.Mark {
	i := slices.IndexFunc(v.stampers, func(m version.Mark) bool { return m.Stamper == stamper })
	if i >= 0 {
		return &v.stampers[i]
	}
	if len(v.stampers) == version.MaxStampers {
		oldest := 0
		for i := range v.stampers {
			if v.stampers[i].Stamper < v.stampers[oldest].Stamper {
				oldest = i
			}
		}
		v.stampers[oldest] = version.Mark{Stamper: stamper}
		return &v.stampers[oldest]
	}
	v.stampers = append(v.stampers, version.Mark{Stamper: stamper})
	return &v.stampers[len(v.stampers)-1]
}
