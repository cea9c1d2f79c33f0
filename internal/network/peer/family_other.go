//go:build !unix && !windows

package peer

// hasV6Only returns false, because this platform has no socket options.
func hasV6Only(uintptr) bool { return false }
