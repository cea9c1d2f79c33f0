package read

import (
	"fmt"
	"slices"
)

// The sources of a value, as [peercache.Source] has them.
const (
	sourceNone uint8 = iota
	_                // near: what is found there is no result of this package
	sourceStore
	sourcePeer
	sourceLoad
)

var sourceNames = [...]string{"none", "near", "store", "peer", "load"}

// SourceName returns what people read for a source.
func SourceName(s uint8) string {
	if int(s) < len(sourceNames) {
		return sourceNames[s]
	}
	return fmt.Sprintf("Source(%d)", s)
}

// SourceNamed undoes SourceName.
func ParseSource(name string) (uint8, error) {
	i := slices.Index(sourceNames[:], name)
	if i < 0 {
		return 0, fmt.Errorf("peercache: %q is no Source: these are %q", name, sourceNames)
	}
	return uint8(i), nil
}

// Source says where what was found came from.
func (r *Result) Source() uint8 {
	switch {
	case !r.Found:
		return sourceNone
	case r.Local:
		return sourceStore
	case r.Decoded != nil:
		return sourceLoad
	default:
		return sourcePeer
	}
}
