package bytestore

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSplit(t *testing.T) {
	const entries = 10_000
	const period = entries / periodDivisor
	after := func(evictedFrom, keys int) float64 {
		s := newSplit()
		for range keys {
			s.recordInsert(entries)
			s.adjust(evictedFrom, entries)
		}
		return s.fraction
	}
	require.Equal(
		t,
		initialSmallFraction,
		after(-1, 100*period),
		"keys that were not just evicted must not change the split",
	)
	require.Greater(t, after(small, 1), initialSmallFraction)
	require.Less(t, after(main, 1), initialSmallFraction)
	require.InDelta(
		t,
		initialSmallFraction*periodFactor,
		after(small, period),
		1e-9,
		"the change per period is bounded",
	)
	require.InDelta(t, initialSmallFraction/periodFactor, after(main, period), 1e-9)
	require.Equal(t, maxSmallFraction, after(small, 10*period), "sustained pressure reaches the maximum")
	require.Equal(t, minSmallFraction, after(main, 10*period))
}

// Reads shortly after insertion are not counted, but later reads must count
// even when the small ring is at its minimum size.
func TestFrequentlyReadNewEntrySurvives(t *testing.T) {
	for _, maxBytes := range []int64{64 << 10, 1 << 20, 8 << 20} {
		m := &storeModel{s: New(Options{MaxBytes: maxBytes}), value: make([]byte, 64)}
		for i := range m.s.segments {
			m.s.segments[i].split.fraction = minSmallFraction
		}
		key := uint64(1)
		for ; key < uint64(maxBytes/50); key++ {
			m.access(key)
		}
		require.False(t, m.access(0))
		for range m.s.Len() {
			m.access(key)
			key++
			require.True(t, m.access(0), "%d bytes", maxBytes)
		}
	}
}

// Remote reads are reported in infrequent batches, so a single TouchHash must
// be enough to keep a new entry.
func TestTouchHashCountsImmediately(t *testing.T) {
	m := &storeModel{s: New(Options{MaxBytes: 1 << 20}), value: make([]byte, 64)}
	key := uint64(1)
	for ; key < 30_000; key++ {
		m.access(key)
	}
	m.access(0)
	require.True(t, m.s.TouchHash(0))
	for range m.s.Len() {
		m.access(key)
		key++
	}
	require.True(t, m.access(0))
}
