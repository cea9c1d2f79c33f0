//go:build !race && !msan && !asan

package mux

import (
	"syscall"
	"unsafe"
)

// maxRaw is how many bytes a socket that never blocks copies in some microseconds.
const maxRaw = 64 << 10

// A process that waits for requests is idle in between, and its first ordinary system call then wakes the runtime's monitor
// thread. That costs more than the call. So short calls are made without telling the scheduler. The monitor
// then wakes with the next timer; a node has one every 50 ms.

func sysRead(fd int, b []byte) (int, error) {
	if len(b) > maxRaw {
		return syscall.Read(fd, b)
	}
	return rawCall(syscall.SYS_READ, fd, b)
}

func sysWrite(fd int, b []byte) (int, error) { return rawCall(syscall.SYS_WRITE, fd, b) }

func rawCall(trap uintptr, fd int, b []byte) (int, error) {
	n, _, errno := syscall.RawSyscall(trap, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)))
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}
