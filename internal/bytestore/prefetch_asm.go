//go:build amd64 || arm64

package bytestore

// prefetch has the processor bring a cache line, and does not wait for it. Any address will do: nothing is read, and
// nothing faults.
func prefetch(address uintptr)
