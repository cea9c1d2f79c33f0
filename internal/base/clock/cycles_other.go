//go:build !amd64 && !arm64

package clock

// cycles always returns 0 on this architecture, which makes [cyclesIn] report
// the counter as unusable.
func cycles() uint64 { return 0 }
