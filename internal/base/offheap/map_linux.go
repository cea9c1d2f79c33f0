package offheap

import "golang.org/x/sys/unix"

// releaseAdvice lowers the resident set size immediately, unlike MADV_FREE.
const releaseAdvice = unix.MADV_DONTNEED

// disableHugePages keeps the kernel from merging the pages of a region into
// transparent huge pages, which would make released pages resident again. It
// fails if the kernel has no such pages.
func disableHugePages(region []byte) { _ = unix.Madvise(region, unix.MADV_NOHUGEPAGE) }
