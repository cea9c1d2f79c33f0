//go:build !amd64 && !arm64

package prefetch

// ToRead is a no-op on this architecture.
func ToRead(uintptr) {}

// After is a no-op on this architecture.
func After(uintptr) {}
