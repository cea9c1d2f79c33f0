package read

import (
	"fmt"
	"slices"
)

// A Source identifies where a read has found its value. It has the same values as
// peercache.Source.
type Source uint8

// The sources of a value.
const (
	SourceNone Source = iota
	SourceNear
	SourceStore
	SourcePeer
	SourceLoad
	SourceStale
)

var sourceNames = [...]string{"none", "near", "store", "peer", "load", "stale"}

// String returns the human-readable name of a source.
func (s Source) String() string {
	if int(s) < len(sourceNames) {
		return sourceNames[s]
	}
	return fmt.Sprintf("Source(%d)", uint8(s))
}

// ParseSource returns the source with the given name. It is the inverse of
// String.
func ParseSource(name string) (Source, error) {
	i := slices.Index(sourceNames[:], name)
	if i < 0 {
		return 0, fmt.Errorf("peercache: unknown Source %q; valid values are %q", name, sourceNames)
	}
	return Source(i), nil
}

// Source returns the source of the value in r.
func (r *Result) Source() Source {
	switch {
	case !r.Found:
		return SourceNone
	case r.Provenance == FromFallback:
		return SourceStale
	case r.Provenance == FromLocalStore:
		return SourceStore
	case r.loadedHere:
		return SourceLoad
	default:
		return SourcePeer
	}
}
