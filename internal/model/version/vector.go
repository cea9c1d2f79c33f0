package version

import (
	"slices"
)

const (
	MaxOrigins = 32 // marks of one shard
	MaxSpans   = 16 // runs beyond the first gap that one mark has
)

// A Mark says which writes of one stamper a holder of a shard has applied, or
// something later of the same keys: all up to a number, and some beyond it. The
// stamper of a fill is the owner that kept it first, whichever member ran the loader.
//
// What is beyond counts: a number may be missing for ever, because its stamper died before the
// write reached any member.
type VectorEntry struct {
	Origin uint64 // an incarnation
	UpTo   uint64
	Beyond []Span // in order; never next to each other, nor to upTo
}

// Add notes a run of writes. A run that does not fit is forgotten: the gap
// stays, is found, and what seems to be missing is compared.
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
	j := i // those that n touches are [i, j)
	for j < len(m.Beyond) && m.Beyond[j].First <= n.Last+1 {
		n.First, n.Last = min(n.First, m.Beyond[j].First), max(n.Last, m.Beyond[j].Last)
		j++
	}
	if i == j && len(m.Beyond) == MaxSpans {
		return
	}
	m.Beyond = slices.Replace(m.Beyond, i, j, n)
}

// has reports whether a run of writes was applied.
func (m *VectorEntry) has(n Span) bool {
	return n.Last <= m.UpTo || slices.ContainsFunc(m.Beyond, func(b Span) bool { return b.First <= n.First && n.Last <= b.Last })
}

// A Span is a run of numbers, both ends included.
type Span struct{ First, Last uint64 }

// Covers reports whether a holder with the marks mine has applied everything that
// one with theirs has.
func Covers(mine, theirs []VectorEntry) bool {
	return !slices.ContainsFunc(theirs, func(t VectorEntry) bool {
		i := slices.IndexFunc(mine, func(m VectorEntry) bool { return m.Origin == t.Origin })
		if i < 0 {
			return t.UpTo > 0 || len(t.Beyond) > 0
		}
		return t.UpTo > mine[i].UpTo || slices.ContainsFunc(t.Beyond, func(n Span) bool { return !mine[i].has(n) })
	})
}
