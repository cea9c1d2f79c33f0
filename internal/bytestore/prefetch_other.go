//go:build !amd64 && !arm64

package bytestore

// prefetch does nothing here.
func prefetch(uintptr) {}

// prefetchToWrite does nothing here.
func prefetchToWrite(uintptr) {}
