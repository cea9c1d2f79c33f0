//go:build !(linux || darwin || dragonfly || freebsd || netbsd || openbsd)

package offheap

const canMap = false

func mapRegion(int) []byte    { return nil }
func releasePages([]byte)     {}
func disableHugePages([]byte) {}
