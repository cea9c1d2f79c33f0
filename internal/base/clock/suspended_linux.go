package clock

import (
	"time"

	"golang.org/x/sys/unix"
)

// timeSuspended returns the total time that the machine has been suspended
// since boot. CLOCK_BOOTTIME includes that time and CLOCK_MONOTONIC does not.
func timeSuspended() time.Duration {
	var boot, monotonic unix.Timespec
	if unix.ClockGettime(unix.CLOCK_BOOTTIME, &boot) != nil ||
		unix.ClockGettime(unix.CLOCK_MONOTONIC, &monotonic) != nil {
		return 0
	}
	return time.Duration(boot.Nano() - monotonic.Nano()).Round(time.Millisecond)
}
