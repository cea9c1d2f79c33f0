//go:build unix

package clock

import (
	"syscall"
	"time"
)

// processCPUTime returns the CPU time that this process has used, or 0 if it is unknown.
func processCPUTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
