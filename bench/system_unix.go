//go:build unix

package main

import (
	"os"
	"syscall"
	"time"
)

// stopSignal suspends a process, and continueSignal resumes it.
var (
	stopSignal     os.Signal = syscall.SIGSTOP
	continueSignal os.Signal = syscall.SIGCONT
)

// processTime returns the CPU time used by this process. The second result is
// false if the system call fails.
func processTime() (used time.Duration, known bool) {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0, false
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano()), true
}

// canShareMemory reports whether mapShared works on this platform.
const canShareMemory = true

// mapShared sets the size of an existing file and maps it into memory. Writes
// are visible to all processes that map the file.
func mapShared(name string, size int) ([]byte, error) {
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if err := f.Truncate(int64(size)); err != nil {
		return nil, err
	}
	return syscall.Mmap(int(f.Fd()), 0, size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_SHARED)
}

// unmapShared releases memory that mapShared returned.
func unmapShared(memory []byte) error { return syscall.Munmap(memory) }
