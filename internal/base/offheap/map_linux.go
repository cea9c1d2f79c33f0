package offheap

import "golang.org/x/sys/unix"

// releaseAdvice lowers the resident set size immediately, unlike MADV_FREE.
const releaseAdvice = unix.MADV_DONTNEED

// disableHugePages keeps the kernel from merging the pages of a region into
// transparent huge pages, which would make released pages resident again. The
// error is ignored, because the call fails if the kernel does not support
// transparent huge pages.
func disableHugePages(region []byte) { _ = unix.Madvise(region, unix.MADV_NOHUGEPAGE) }
