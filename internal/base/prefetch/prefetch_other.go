//go:build !amd64 && !arm64

package prefetch

// ToRead does nothing here.
func ToRead(uintptr) {}

// After does nothing here.
func After(uintptr) {}
