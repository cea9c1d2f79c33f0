//go:build unix

package peer

import "golang.org/x/sys/unix"

// hasV6Only reports whether the socket option IPV6_V6ONLY is set.
func hasV6Only(fd uintptr) bool {
	value, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_IPV6, unix.IPV6_V6ONLY)
	return err == nil && value != 0
}
