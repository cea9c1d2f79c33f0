package clock

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// When two looks lie too far apart, part of the time between them counts: the
// farther apart they are, the smaller the part, but never none.
func TestAwakeClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ms = time.Millisecond
		a := AwakeClock{Beat: 10 * ms, looked: time.Now()}
		for _, c := range []struct{ passed, counts time.Duration }{
			{10 * ms, 10 * ms}, {15 * ms, 15 * ms}, {20 * ms, 5 * ms}, {100 * ms, 100 * ms / leastCounts}, {time.Second, time.Second / leastCounts},
		} {
			time.Sleep(c.passed)
			require.Equal(t, c.counts, a.Look(), "after %v", c.passed)
		}
	})
}

// What was lost counts for those that ask about a time that it is a part of.
func TestLateness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ms = time.Millisecond
		var l lateness
		require.Zero(t, l.within(time.Second, PauseBeat)) // it has not begun
		look := func(lost time.Duration) { l.note(time.Now(), lost) }
		look(0)
		time.Sleep(400 * ms)
		require.Equal(t, 300*ms, l.within(time.Second, PauseBeat), "it is late now")
		look(350 * ms)
		require.Equal(t, 350*ms, l.within(time.Second, PauseBeat))
		require.Equal(t, 200*ms, l.within(200*ms, PauseBeat), "no more than was asked for")
		for range 10 {
			time.Sleep(PauseBeat)
			look(0)
		}
		require.Zero(t, l.within(500*ms, PauseBeat), "it was late before that")
		require.Equal(t, 350*ms, l.within(time.Second, PauseBeat))
		time.Sleep(lateMemory)
		look(0)
		require.Zero(t, l.within(lateMemory, PauseBeat))
	})
}
