package version

import (
	"cmp"
	"slices"
)

// MaxWatermarks is the maximum number of per-cache and per-key watermarks in a
// shard.
const MaxWatermarks = 31

// A Scope is the set of keys that a watermark applies to: either one key or all
// keys of a cache within a shard. Caches and keys are identified by their
// hashes. Keys with colliding hashes share a watermark. That never revives a
// discarded write, but like any wider scope it can make the other key lose its
// value; see [Watermarks]. An end user can choose such a key; see SECURITY.md.
type Scope struct {
	Cache uint32
	Key   uint32 // key hash, or 0 for all keys of the cache
}

// ScopeOf returns the scope of a single key, given its cache's keyspace and the
// key's hash.
func ScopeOf(keyspace, hash uint64) Scope { return Scope{uint32(keyspace), max(uint32(hash), 1)} }

func (s Scope) includes(t Scope) bool { return s.Cache == t.Cache && (s.Key == 0 || s.Key == t.Key) }

// A Watermark is an upper bound on the versions of the discarded writes in a
// scope.
type Watermark struct {
	Scope
	At Version
}

// Watermarks holds the GC watermarks of a shard. They summarize the writes that
// a replica has discarded because of expiry or eviction.
//
// An entry at or below its key's watermark may have been overwritten by a
// discarded write, so it must not be accepted from another replica. A watermark
// with an unnecessarily wide scope therefore makes unrelated keys lose their
// values. Watermarks are kept per key while capacity allows, then per cache,
// and for the whole shard as a last resort.
//
// The zero value means that no write has been discarded. Copies of a Watermarks
// share the Scoped slice.
type Watermarks struct {
	All Version // watermark for every key of the shard
	// Scoped holds the per-cache and per-key watermarks. Each is higher than
	// every wider watermark that applies to the same keys.
	Scoped []Watermark
}

// IsZero reports whether no watermark is set.
func (f Watermarks) IsZero() bool { return f.All.IsZero() && len(f.Scoped) == 0 }

// Clone returns a deep copy of f.
func (f Watermarks) Clone() Watermarks { return Watermarks{f.All, slices.Clone(f.Scoped)} }

// Of returns the effective watermark for a scope, or the zero Version if no
// watermark covers the scope.
func (f Watermarks) Of(s Scope) Version {
	watermark := f.All
	for i := range f.Scoped {
		if f.Scoped[i].includes(s) {
			watermark = Later(watermark, f.Scoped[i].At)
		}
	}
	return watermark
}

// Raise adds a watermark. If Scoped then has more than capacity elements, Raise
// merges watermarks into watermarks with a wider scope until they fit. Scoped
// temporarily grows by one element.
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

// Merge adds the watermarks of another replica, as if by calling Raise for
// each.
func (f *Watermarks) Merge(other Watermarks, capacity int) {
	f.raiseAll(other.All)
	// Add the cache-wide watermarks first. Each may replace several per-key
	// watermarks and so free capacity.
	for _, wide := range []bool{true, false} {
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

// dropCoveredBy removes the scoped watermarks that the given watermark makes
// redundant.
func (f *Watermarks) dropCoveredBy(watermark Watermark) {
	f.Scoped = slices.DeleteFunc(f.Scoped, func(o Watermark) bool {
		return watermark.includes(o.Scope) && o.At.Compare(watermark.At) <= 0
	})
}

// widen reduces the number of scoped watermarks. It picks the cache with the
// most watermarks and replaces the older half of them with one cache-wide
// watermark. A cache with many evictions thus does not affect other caches. If
// no cache has more than one watermark, the oldest watermark is applied to the
// whole shard.
func (f *Watermarks) widen() {
	slices.SortFunc(f.Scoped, func(a, b Watermark) int {
		return cmp.Or(cmp.Compare(a.Cache, b.Cache), a.At.Compare(b.At))
	})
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
