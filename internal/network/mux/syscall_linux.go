//go:build !race && !msan && !asan

package mux

import (
	"syscall"
	"unsafe"
)

// These functions use raw system calls, which bypass the Go scheduler. A server
// is idle between requests, and the first ordinary system call after an idle
// period wakes the runtime's sysmon thread. That wakeup costs more than the
// call itself. Raw calls leave sysmon asleep until the next timer fires, which
// on a running node happens every 50 ms.
//
// The socket is non-blocking, so a raw call delays the garbage collector only
// while the kernel copies data: at most one chunk for a read and one batch for
// a write.

func sysRead(fd int, b []byte) (int, error) {
	if len(b) > MaxFrameBody {
		return syscall.Read(fd, b)
	}
	return rawCall(syscall.SYS_READ, fd, b)
}

func sysWrite(fd int, b []byte) (int, error) { return rawCall(syscall.SYS_WRITE, fd, b) }

func sysWritev(fd int, parts [][]byte) (int, error) {
	vectors := make([]syscall.Iovec, 0, 1+maxBatchChunks*chunkParts)
	for _, part := range parts {
		v := syscall.Iovec{Base: unsafe.SliceData(part)}
		v.SetLen(len(part))
		vectors = append(vectors, v)
	}
	return rawCall(syscall.SYS_WRITEV, fd, vectors)
}

func rawCall[T byte | syscall.Iovec](trap uintptr, fd int, b []T) (int, error) {
	data := unsafe.Pointer(unsafe.SliceData(b))
	n, _, errno := syscall.RawSyscall(trap, uintptr(fd), uintptr(data), uintptr(len(b)))
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}
