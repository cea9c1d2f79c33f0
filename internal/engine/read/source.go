package read

import (
	"fmt"
	"slices"
)

// Sources of a value. The numbers must match the constants of
// [peercache.Source].
const (
	sourceNone uint8 = iota
	_                // near cache; never returned by this package
	sourceStore
	sourcePeer
	sourceLoad
	sourceStale
)

var sourceNames = [...]string{"none", "near", "store", "peer", "load", "stale"}

// SourceName returns the human-readable name of a source.
func SourceName(s uint8) string {
	if int(s) < len(sourceNames) {
		return sourceNames[s]
	}
	return fmt.Sprintf("Source(%d)", s)
}

// ParseSource returns the source with the given name. It is the inverse of
// SourceName.
func ParseSource(name string) (uint8, error) {
	i := slices.Index(sourceNames[:], name)
	if i < 0 {
		return 0, fmt.Errorf("peercache: unknown Source %q; valid values are %q", name, sourceNames)
	}
	return uint8(i), nil
}

// Source returns the origin of the value in r, as the number of a
// [peercache.Source].
func (r *Result) Source() uint8 {
	// If the result skips the near cache, Decoded may hold a fetched value that was
	// only decoded in this process.
	loadedHere := r.direct || (r.Decoded != nil && (!r.SkipNear || r.fill != nil))
	switch {
	case !r.Found:
		return sourceNone
	case r.Origin == FromFallback:
		return sourceStale
	case r.Origin == FromLocalStore:
		return sourceStore
	case loadedHere:
		return sourceLoad
	default:
		return sourcePeer
	}
}
