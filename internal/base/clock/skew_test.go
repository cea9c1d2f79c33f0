package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A settableClock is a clock that is set, or adjusted.
type settableClock struct {
	Clock
	elapsed time.Duration
	lead    time.Duration
}

func (c *settableClock) Elapsed() time.Duration { return c.elapsed }

func (c *settableClock) Now() time.Time { return time.Unix(0, int64(c.lead+c.elapsed)) }

// A clock that runs too slow, or is adjusted down, is remembered by few readings,
// the greatest of which counts as long as others may go by it.
func TestShownClockIsRememberedByFewReadings(t *testing.T) {
	const start = 1000 * time.Hour
	c := &settableClock{lead: start}
	var s Skew
	s.Init(c)
	most := 0
	for range 100_000 {
		c.elapsed += 20 * time.Millisecond
		c.lead -= 10 * time.Microsecond
		s.Show()
		most = max(most, len(s.showed))
	}
	const drift = 500 * time.Microsecond * time.Duration(clockMemory/time.Second)
	require.LessOrEqual(t, most, int(drift/sameLead)+2)
	require.InDelta(t, c.lead+drift, time.Duration(s.shown.Load()), float64(2*sameLead))

	before := s.shown.Load()
	c.lead -= time.Hour
	s.Show()
	require.Equal(t, before, s.shown.Load(), "forgotten at once")
	c.elapsed += clockMemory + time.Second
	s.Show()
	require.Equal(t, c.lead, time.Duration(s.shown.Load()), "not forgotten")
}
