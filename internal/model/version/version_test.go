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

// A fakeTime is the time source of a Clock.
type fakeTime struct{ elapsed, offset time.Duration }

func (f *fakeTime) now() (elapsed, wall time.Duration) { return f.elapsed, f.offset + f.elapsed }

func newFakeClock() (*Clock, *fakeTime) {
	f := &fakeTime{offset: 1000 * time.Hour}
	return &Clock{Now: f.now, Incarnation: 7}, f
}

func TestHybridClock(t *testing.T) {
	c, _ := newFakeClock()
	require.Zero(t, c.Reading(), "an unused clock must not affect peers")
	a := c.Next()
	require.Equal(t, a.Time, c.Reading())
	require.Positive(t, c.Next().Compare(a), "versions must increase within one millisecond")
	ahead := After(c.Read(), 400*time.Millisecond)
	require.True(t, c.ObserveReading(ahead))
	require.Positive(t, c.Next().Compare(Version{ahead, ^uint64(0)}), "versions must exceed an observed reading")
	require.False(t, c.ObserveReading(After(c.Read(), 2*MaxFollow)))
	require.False(t, c.ObserveTimestamp(After(c.Read(), 2*MaxAhead)))
	c.Follow(^uint64(0))
	require.Less(t, c.Read(), After(ahead, time.Second))
}

func TestHybridClockKeepsRunningAheadOfWallTime(t *testing.T) {
	c, f := newFakeClock()
	start := c.Next().Time
	f.offset -= time.Hour
	f.elapsed += 100 * time.Second
	require.Equal(t, After(start, 98*time.Second), c.Read())
	require.True(t, c.Accepts(After(c.Read(), MaxAhead)))

	f.elapsed = 51 * time.Hour
	require.Equal(t, After(start, 50*time.Hour), c.Read(), "the wall time must catch up")
}

// Clocks that keep following each other must not gain time through rounding.
func TestHybridClocksDoNotRunAway(t *testing.T) {
	a, timeA := newFakeClock()
	b, timeB := newFakeClock()
	timeB.elapsed = 500 * time.Microsecond
	start := After(a.Read(), time.Second)
	a.Follow(start)
	for range 10_000 {
		timeA.elapsed += 100 * time.Microsecond
		timeB.elapsed += 100 * time.Microsecond
		b.ObserveReading(a.Reading())
		a.ObserveReading(b.Reading())
	}
	require.Less(t, a.Read(), After(start, time.Second))
}

func TestHybridClockRewinds(t *testing.T) {
	c, f := newFakeClock()
	correct := c.Read()
	f.offset += time.Hour
	wrong := c.Next().Time
	require.False(t, c.ObserveReading(correct))
	c.Rewind(correct, MaxAhead)
	require.Greater(t, c.Next().Time, wrong, "the wall time is still ahead")

	f.offset -= time.Hour
	c.Rewind(correct, MaxAhead)
	require.Equal(t, correct, c.Read())
	require.False(t, c.Accepts(wrong))
}
