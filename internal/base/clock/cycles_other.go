//go:build !amd64 && !arm64

package clock

// cycles counts nothing here, which [cyclesIn] finds out.
func cycles() uint64 { return 0 }
