//go:build unix && (!linux || race || msan || asan)

package mux

import "syscall"

// Other systems want their C library called, and the sanitizers have to see what is read and written.

func sysRead(fd int, b []byte) (int, error)  { return syscall.Read(fd, b) }
func sysWrite(fd int, b []byte) (int, error) { return syscall.Write(fd, b) }

// sysWritev returns how many bytes of parts the socket took.
func sysWritev(fd int, parts [][]byte) (took int) {
	for _, part := range parts {
		if len(part) == 0 {
			continue
		}
		n, _ := syscall.Write(fd, part)
		if took += max(n, 0); n < len(part) {
			break
		}
	}
	return took
}
