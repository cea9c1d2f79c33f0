package bytestore

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSplit(t *testing.T) {
	const entries = 10_000
	const period = entries / periodOneIn
	after := func(left, keys int) float64 {
		s := newSplit()
		for range keys {
			s.came(left, entries)
		}
		return s.part
	}
	require.Equal(t, firstSmall, after(-1, 100*period), "keys that no ring has just evicted say nothing")
	require.Greater(t, after(small, 1), firstSmall)
	require.Less(t, after(main, 1), firstSmall)
	require.InDelta(t, firstSmall*periodFactor, after(small, period), 1e-9, "one pass of a loop moves little")
	require.InDelta(t, firstSmall/periodFactor, after(main, period), 1e-9)
	require.Equal(t, mostSmall, after(small, 10*period), "what lasts moves all")
	require.Equal(t, leastSmall, after(main, 10*period))
}

// The first reads of an entry do not count. However short the small ring is, some later ones do.
func TestNewEntryThatIsReadAllTheTimeStays(t *testing.T) {
	for _, maxBytes := range []int64{64 << 10, 1 << 20, 8 << 20} {
		m := &storeModel{s: New(Options{MaxBytes: maxBytes}), value: make([]byte, 64)}
		for i := range m.s.segments {
			m.s.segments[i].split.part = leastSmall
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

// Reads of a copy are told now and then, so that one telling may be all that a new entry gets.
func TestUseOfACopyCountsAtOnce(t *testing.T) {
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
