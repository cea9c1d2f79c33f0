package version

import (
	"cmp"
	"slices"
)

// MaxFloors is how many floors of caches and keys a shard has at most.
const MaxWatermarks = 31

// A Scope is one key of a shard, or all keys of a cache in it. Both are named by hashes: keys that share one share a
// floor, which is safe.
type Scope struct {
	Cache uint32
	Key   uint32 // 0: all
}

// ScopeOf returns the scope of one key, from the hash of its cache's name and its own.
func ScopeOf(keyspace, hash uint64) Scope { return Scope{uint32(keyspace), max(uint32(hash), 1)} }

func (s Scope) includes(t Scope) bool { return s.Cache == t.Cache && (s.Key == 0 || s.Key == t.Key) }

// A Floor is at or above every write of its scope that it stands for.
type Watermark struct {
	Scope
	At Version
}

// Floors stand for the writes to a shard that a holder has forgotten, because they expired or were evicted. What
// another holder has of a key at or below its floor may have been replaced by such a write, and must not come back. So a
// floor that is wider than it has to be costs other keys their values. Floors are those of single keys while there is room,
// then those of a cache, and that of the whole shard last.
//
// The zero value says that nothing was forgotten. Copies share Some.
type Watermarks struct {
	All    Version     // of every key
	Scoped []Watermark // each is above the floors that include it
}

// IsZero reports whether nothing was forgotten.
func (f Watermarks) IsZero() bool { return f.All.IsZero() && len(f.Scoped) == 0 }

// Clone returns a copy that shares nothing.
func (f Watermarks) Clone() Watermarks { return Watermarks{f.All, slices.Clone(f.Scoped)} }

// Of returns the floor of a scope. Zero: nothing of it was forgotten.
func (f Watermarks) Of(s Scope) Version {
	watermark := f.All
	for i := range f.Scoped {
		if f.Scoped[i].includes(s) {
			watermark = Later(watermark, f.Scoped[i].At)
		}
	}
	return watermark
}

// Raise adds a floor. Some keeps no more than room floors, and has one more for a moment.
func (f *Watermarks) Raise(to Watermark, capacity int) {
	if capacity == 0 {
		f.raiseAll(to.At)
	} else if f.Of(to.Scope).Compare(to.At) < 0 {
		f.dropCoveredBy(to)
		f.Scoped = append(f.Scoped, to)
	}
	for len(f.Scoped) > capacity {
		f.widen()
	}
}

// Merge adds the floors of another holder, as Raise does.
func (f *Watermarks) Merge(other Watermarks, capacity int) {
	f.raiseAll(other.All)
	for _, wide := range []bool{true, false} { // wide ones make room
		for _, watermark := range other.Scoped {
			if wide == (watermark.Key == 0) {
				f.Raise(watermark, capacity)
			}
		}
	}
}

func (f *Watermarks) raiseAll(to Version) {
	f.All = Later(f.All, to)
	f.Scoped = slices.DeleteFunc(f.Scoped, func(o Watermark) bool { return o.At.Compare(to) <= 0 })
}

// dropUnder drops the floors that another one stands for.
func (f *Watermarks) dropCoveredBy(watermark Watermark) {
	f.Scoped = slices.DeleteFunc(f.Scoped, func(o Watermark) bool { return watermark.includes(o.Scope) && o.At.Compare(watermark.At) <= 0 })
}

// widen makes room. The cache with the most floors gets one in place of the older half of them, so that a cache that
// forgets much does no harm to the others. If no cache has two, the oldest floor becomes that of the shard.
func (f *Watermarks) widen() {
	slices.SortFunc(f.Scoped, func(a, b Watermark) int { return cmp.Or(cmp.Compare(a.Cache, b.Cache), a.At.Compare(b.At)) })
	var longest []Watermark
	first := 0
	for i := range f.Scoped {
		if f.Scoped[i].Cache != f.Scoped[first].Cache {
			first = i
		}
		if run := f.Scoped[first : i+1]; len(run) > len(longest) {
			longest = run
		}
	}
	if len(longest) == 1 {
		f.raiseAll(slices.MinFunc(f.Scoped, func(a, b Watermark) int { return a.At.Compare(b.At) }).At)
		return
	}
	wide := longest[len(longest)/2]
	wide.Key = 0
	f.dropCoveredBy(wide)
	f.Scoped = append(f.Scoped, wide)
}
