//go:build darwin || dragonfly || freebsd || netbsd || openbsd

package offheap

import "golang.org/x/sys/unix"

// releaseAdvice lets the kernel reclaim pages when it needs memory. Until then
// they count toward the resident set size.
const releaseAdvice = unix.MADV_FREE

func disableHugePages([]byte) {}
