//go:build amd64 || arm64

package prefetch

// ToRead asks for the line of an address.
func ToRead(address uintptr)

// After asks for the three lines of 64 bytes after that of an address.
func After(address uintptr)
