//go:build !race && !msan && !asan

package mux

import (
	"syscall"
	"unsafe"
)

// A process that waits for requests is idle in between, and its first ordinary system call then wakes the runtime's monitor
// thread. That costs more than the call. So calls are made without telling the scheduler. The monitor
// then wakes with the next timer; a node has one every 50 ms. The socket never blocks, so a call holds up the collector only
// while it copies: at most one chunk when it reads, and one batch when it writes.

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
	n, _, errno := syscall.RawSyscall(trap, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)))
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}
