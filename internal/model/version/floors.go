package version

import (
	"cmp"
	"slices"
)

// MaxFloors is how many floors of caches and keys a shard has at most.
const MaxFloors = 31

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
type Floor struct {
	Scope
	At Version
}

// Floors stand for the writes to a shard that a holder has forgotten, because they expired or were evicted. What
// another holder has of a key at or below its floor may have been replaced by such a write, and must not come back. So a
// floor that is wider than it has to be costs other keys their values. Floors are those of single keys while there is room,
// then those of a cache, and that of the whole shard last.
//
// The zero value says that nothing was forgotten. Copies share Some.
type Floors struct {
	All  Version // of every key
	Some []Floor // each is above the floors that include it
}

// IsZero reports whether nothing was forgotten.
func (f Floors) IsZero() bool { return f.All.IsZero() && len(f.Some) == 0 }

// Clone returns a copy that shares nothing.
func (f Floors) Clone() Floors { return Floors{f.All, slices.Clone(f.Some)} }

// Of returns the floor of a scope. Zero: nothing of it was forgotten.
func (f Floors) Of(s Scope) Version {
	floor := f.All
	for i := range f.Some {
		if f.Some[i].includes(s) {
			floor = Later(floor, f.Some[i].At)
		}
	}
	return floor
}

// Raise adds a floor. Some keeps no more than room floors, and has one more for a moment.
func (f *Floors) Raise(to Floor, room int) {
	if room == 0 {
		f.raiseAll(to.At)
	} else if f.Of(to.Scope).Compare(to.At) < 0 {
		f.dropUnder(to)
		f.Some = append(f.Some, to)
	}
	for len(f.Some) > room {
		f.widen()
	}
}

// Merge adds the floors of another holder, as Raise does.
func (f *Floors) Merge(other Floors, room int) {
	f.raiseAll(other.All)
	for _, wide := range []bool{true, false} { // wide ones make room
		for _, floor := range other.Some {
			if wide == (floor.Key == 0) {
				f.Raise(floor, room)
			}
		}
	}
}

func (f *Floors) raiseAll(to Version) {
	f.All = Later(f.All, to)
	f.Some = slices.DeleteFunc(f.Some, func(o Floor) bool { return o.At.Compare(to) <= 0 })
}

// dropUnder drops the floors that another one stands for.
func (f *Floors) dropUnder(floor Floor) {
	f.Some = slices.DeleteFunc(f.Some, func(o Floor) bool { return floor.includes(o.Scope) && o.At.Compare(floor.At) <= 0 })
}

// widen makes room. The cache with the most floors gets one in place of the older half of them, so that a cache that
// forgets much does no harm to the others. If no cache has two, the oldest floor becomes that of the shard.
func (f *Floors) widen() {
	slices.SortFunc(f.Some, func(a, b Floor) int { return cmp.Or(cmp.Compare(a.Cache, b.Cache), a.At.Compare(b.At)) })
	var most []Floor
	first := 0
	for i := range f.Some {
		if f.Some[i].Cache != f.Some[first].Cache {
			first = i
		}
		if run := f.Some[first : i+1]; len(run) > len(most) {
			most = run
		}
	}
	if len(most) == 1 {
		f.raiseAll(slices.MinFunc(f.Some, func(a, b Floor) int { return a.At.Compare(b.At) }).At)
		return
	}
	wide := most[len(most)/2]
	wide.Key = 0
	f.dropUnder(wide)
	f.Some = append(f.Some, wide)
}
