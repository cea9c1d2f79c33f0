//go:build amd64 || arm64

package prefetch

// ToRead prefetches the cache line that contains address, for reading.
func ToRead(address uintptr)

// After prefetches the three 64-byte cache lines that follow the line
// containing address.
func After(address uintptr)
