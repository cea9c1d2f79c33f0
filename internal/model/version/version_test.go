package version

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestVersionText(t *testing.T) {
	v := Version{Time: 0x0123456789abcdef, Incarnation: 42}
	text, err := v.MarshalText()
	require.NoError(t, err)
	require.Equal(t, "0123456789abcdef000000000000002a", string(text))
	var decoded Version
	require.NoError(t, decoded.UnmarshalText(text))
	require.Equal(t, v, decoded)
	for _, bad := range []string{"", "x", string(text[1:]), "g" + string(text[1:])} {
		require.Error(t, decoded.UnmarshalText([]byte(bad)))
		require.Equal(t, v, decoded)
	}
	require.True(t, Version{}.IsZero())
	require.False(t, v.IsZero())
}

func TestVersionsAreTotallyOrdered(t *testing.T) {
	versions := []Version{{}, {1, 0}, {1, 7}, {2, 0}, {2, 1}, {1 << 63, 0}}
	for i, v := range versions {
		for j, w := range versions {
			sa := v.Bytes()
			sb := w.Bytes()
			require.Equal(t, v.Compare(w), slices.Compare([]int{i}, []int{j}))
			require.Equal(t, v.Compare(w), slices.Compare(sa[:], sb[:]))
		}
	}
}

// A fill is ordered after the write that preceded its load, but before any
// later write and before any fill whose load started later.
func TestOrderOfWritesAndFills(t *testing.T) {
	at := func(ms uint64) Version { return Version{ms << CounterBits, 1} }
	write := func(ms uint64) Order { return Order{at(ms), at(ms)} }
	fill := func(w, v uint64) Order { return Order{at(w), at(v)} }
	ascending := []Order{{}, fill(0, 3), write(5), fill(5, 8), fill(5, 9), write(7), fill(7, 8), write(20)}
	for i, a := range ascending {
		for j, b := range ascending {
			require.Equal(t, slices.Compare([]int{i}, []int{j}), a.Compare(b), "%d and %d", i, j)
		}
	}
}

func TestHybridClock(t *testing.T) {
	now := time.UnixMilli(1_000_000)
	c := &Clock{Now: func() time.Time { return now }, Incarnation: 7}
	a := c.Next()
	b := c.Next()
	require.Positive(t, b.Compare(a), "versions must increase within one millisecond")
	now = now.Add(-time.Hour)
	d := c.Next()
	require.Positive(t, d.Compare(b), "versions must increase after the wall clock is set back")
	now = time.UnixMilli(1_000_000)
	ahead := After(c.Read(), 400*time.Millisecond)
	require.True(t, c.ObserveReading(ahead))
	require.Positive(t, c.Next().Compare(Version{ahead, ^uint64(0)}), "versions must exceed an observed reading")
	require.False(t, c.ObserveTimestamp(After(c.Read(), 2*MaxAhead)), "a timestamp beyond MaxAhead must be rejected")
	require.Less(t, c.Read(), After(ahead, time.Second))
}

// A wall clock that jumps forward must not produce timestamps that peers
// reject, and must have no lasting effect once it is corrected.
func TestHybridClockRespectsBound(t *testing.T) {
	const maxSkew = 500 * time.Millisecond
	start := time.UnixMilli(1_000_000)
	for _, ahead := range []time.Duration{50 * time.Second, 70 * time.Second, time.Hour} {
		now := start
		c := &Clock{Incarnation: 7, Now: func() time.Time { return now }, Bound: start.Add(maxSkew).UnixMilli}
		correct := c.Read()
		now = start.Add(ahead)
		require.LessOrEqual(t, c.Next().Time, After(correct, maxSkew)+1)
		require.LessOrEqual(t, c.Read(), After(correct, maxSkew)+1)
		require.True(
			t,
			c.ObserveTimestamp(After(correct, ahead+30*time.Second)),
			"a fast clock must accept timestamps near its own reading",
		)
		c.last.Store(correct)
		now = start
		require.False(
			t,
			c.ObserveTimestamp(After(correct, MaxAhead+2*maxSkew)),
			"a corrected clock must reject timestamps that its peers reject",
		)
		require.True(t, c.ObserveTimestamp(After(correct, MaxAhead-maxSkew)))
	}
}
