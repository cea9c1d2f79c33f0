//go:build linux || darwin || dragonfly || freebsd || netbsd || openbsd

package offheap

import "golang.org/x/sys/unix"

const canMap = true

// mapRegion returns size bytes of new address space, or nil on failure.
func mapRegion(size int) []byte {
	b, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		return nil
	}
	return b
}

// releasePages lets the operating system reclaim whole pages. It fails if the
// process has locked its memory, in which case the pages just stay resident.
func releasePages(pages []byte) { _ = unix.Madvise(pages, releaseAdvice) }
