package version

import (
	"slices"
)

// Size limits of a version vector.
const (
	MaxOrigins = 32 // maximum number of entries in the vector of a shard
	MaxSpans   = 16 // maximum length of VectorEntry.Beyond
)

// A VectorEntry is one element of a shard's version vector. It records which
// writes from one origin a replica has applied, by sequence number. A write
// also counts as applied if a newer write to the same key has superseded it.
// The origin of a loaded value is the owner that stored the value first,
// regardless of which member ran the loader.
//
// The entry includes all numbers up to UpTo and the spans in Beyond. The spans
// are needed because a gap can be permanent: the origin may have died before a
// write reached any other member.
type VectorEntry struct {
	Origin uint64 // incarnation of the member that assigned the numbers
	UpTo   uint64
	Beyond []Span // sorted; not adjacent to each other or to UpTo
}

// Add records a span of sequence numbers as applied. If m.Beyond already has
// MaxSpans elements, the span may be dropped. Dropping it is safe, because
// anti-entropy detects the resulting gap and compares the stored entries.
func (m *VectorEntry) Add(n Span) {
	if n.First > m.UpTo+1 {
		m.insert(n)
		return
	}
	m.UpTo = max(m.UpTo, n.Last)
	for len(m.Beyond) > 0 && m.Beyond[0].First <= m.UpTo+1 {
		m.UpTo = max(m.UpTo, m.Beyond[0].Last)
		m.Beyond = slices.Delete(m.Beyond, 0, 1)
	}
}

func (m *VectorEntry) insert(n Span) {
	i := 0
	for i < len(m.Beyond) && m.Beyond[i].Last+1 < n.First {
		i++
	}
	j := i // Beyond[i:j] are the spans that overlap or adjoin n
	for j < len(m.Beyond) && m.Beyond[j].First <= n.Last+1 {
		n.First = min(n.First, m.Beyond[j].First)
		n.Last = max(n.Last, m.Beyond[j].Last)
		j++
	}
	if i == j && len(m.Beyond) == MaxSpans {
		return
	}
	m.Beyond = slices.Replace(m.Beyond, i, j, n)
}

// has reports whether all sequence numbers in n have been applied.
func (m *VectorEntry) has(n Span) bool {
	return n.Last <= m.UpTo || slices.ContainsFunc(m.Beyond, func(b Span) bool {
		return b.First <= n.First && n.Last <= b.Last
	})
}

// A Span is an inclusive range of sequence numbers.
type Span struct{ First, Last uint64 }

// Recent returns the entries of the MaxOrigins/2 origins that wrote last. A version
// vector is ordered by the time of each origin's latest write, as seen by the replica.
func Recent(vector []VectorEntry) []VectorEntry { return vector[max(len(vector)-MaxOrigins/2, 0):] }

// IndexOf returns the position of an origin in a version vector, or -1.
func IndexOf(vector []VectorEntry, origin uint64) int {
	for i, v := range slices.Backward(vector) {
		if v.Origin == origin {
			return i
		}
	}
	return -1
}

// Covers reports whether the first version vector includes every write that the
// second includes. If the first vector is full, it is assumed to have forgotten the
// origins that it lacks, unless they are [Recent] in the second vector. See "Version
// vectors" in docs/design/versions.md.
func Covers(mine, theirs []VectorEntry) bool {
	old := len(theirs) - len(Recent(theirs))
	for position, t := range theirs {
		var m VectorEntry
		if i := IndexOf(mine, t.Origin); i >= 0 {
			m = mine[i]
		} else if len(mine) == MaxOrigins && position < old {
			continue
		}
		if t.UpTo > m.UpTo {
			return false
		}
		for _, n := range t.Beyond {
			if !m.has(n) {
				return false
			}
		}
	}
	return true
}
