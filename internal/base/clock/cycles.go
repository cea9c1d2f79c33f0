package clock

import (
	"time"
)

// CoarseResolution is the maximum amount by which [PauseDetector.CoarseNow] lags
// behind the clock.
const CoarseResolution = 5 * time.Millisecond

// cyclesIn returns a number of CPU cycles that is guaranteed to take no longer
// than d. It returns 0 if the cycle counter is unusable because the CPU has
// none, because reading it is slower than reading the clock (some virtual
// machines trap the instruction), or because time is virtual
// (testing/synctest).
//
// The counter only decides when to read the clock again, so it need not be
// exact or synchronized across cores. A reading that is lower than the previous
// reading wraps around and forces a clock read. If the counter stops during
// suspend, the next clock read is delayed by at most d after the machine
// resumes.
func cyclesIn(d time.Duration) uint64 {
	const reads = 100
	for range 3 { // Retry in case the measurement is interrupted.
		// Read the time both first and last, so that an interruption can only
		// make the estimate too low.
		t0 := time.Now()
		first := cycles()
		for range reads {
			cycles()
		}
		t1 := time.Now()
		t2 := t1
		for range reads {
			t2 = time.Now()
		}
		counted := cycles() - first
		took := time.Since(t0)
		if t1.Sub(t0) < t2.Sub(t1) && counted > 0 && counted < 1<<32 {
			return uint64(float64(counted) / float64(took) * float64(d))
		}
	}
	return 0
}
