//go:build unix

package main

import (
	"os"
	"syscall"
	"time"
)

// stopSignal is the signal that suspends a process.
var stopSignal os.Signal = syscall.SIGSTOP

// processTime returns the CPU time used by this process. The second result is
// false if the system call fails.
func processTime() (used time.Duration, known bool) {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0, false
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano()), true
}
