package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A settableClock is a fake Clock whose wall time can be set independently of
// its elapsed time.
type settableClock struct {
	Clock
	elapsed time.Duration
	offset  time.Duration
}

func (c *settableClock) Elapsed() time.Duration { return c.elapsed }

func (c *settableClock) Now() time.Time { return time.Unix(0, int64(c.offset+c.elapsed)) }

// A clock that drifts backwards accumulates only a bounded number of advertised
// offsets, and the largest offset is kept for as long as peers may use it.
func TestAdvertisedOffsetsAreBounded(t *testing.T) {
	const start = 1000 * time.Hour
	c := &settableClock{offset: start}
	var s Skew
	s.Init(c)
	peak := 0
	for range 100_000 {
		c.elapsed += 20 * time.Millisecond
		c.offset -= 10 * time.Microsecond
		s.Advertise()
		peak = max(peak, len(s.advertised))
	}
	const drift = 500 * time.Microsecond * time.Duration(sampleTTL/time.Second)
	require.LessOrEqual(t, peak, int(drift/offsetTolerance)+2)
	require.InDelta(t, c.offset+drift, time.Duration(s.maxAdvertised.Load()), float64(2*offsetTolerance))

	before := s.maxAdvertised.Load()
	c.offset -= time.Hour
	s.Advertise()
	require.Equal(t, before, s.maxAdvertised.Load(), "the earlier offset should be retained")
	c.elapsed += sampleTTL + time.Second
	s.Advertise()
	require.Equal(t, c.offset, time.Duration(s.maxAdvertised.Load()), "the earlier offset should have expired")
}

func TestMedianTime(t *testing.T) {
	const start = 1000 * time.Hour
	c := &settableClock{offset: start}
	var s Skew
	s.Init(c)
	requireMedian := func(want time.Duration, why string) {
		t.Helper()
		elapsed, median := s.MedianTime()
		require.Equal(t, want, median-elapsed-start, why)
	}
	s.SetMembers([]uint64{0, 1, 2, 3})
	s.Observe(1, 0, 0)
	s.Observe(2, time.Hour, 0)
	s.Observe(3, time.Hour, 0)
	requireMedian(0, "the earlier of the middle clocks counts")

	s.Observe(9, time.Hour, 0)
	requireMedian(0, "only members count")

	s.SetMembers([]uint64{0, 4, 2, 3})
	requireMedian(0, "a replacement has not been sampled yet")
	s.Observe(4, time.Hour, 0)
	requireMedian(time.Hour, "a majority is ahead")
	require.True(t, s.Skewed())

	s.SetMembers([]uint64{0})
	requireMedian(time.Hour, "a node without peers keeps the median at first")
	require.False(t, s.Skewed())
	s.SetMembers([]uint64{0, 5})
	c.offset += 2 * time.Hour
	s.Observe(5, 0, 0)
	requireMedian(time.Hour, "two of the four recent members are no majority")
	s.SetMembers([]uint64{0})
	c.offset = start
	c.elapsed += lostMemberTTL
	requireMedian(0, "it then uses its own clock")
}
