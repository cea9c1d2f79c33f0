package peer

import "golang.org/x/sys/windows"

// hasV6Only reports whether the socket option IPV6_V6ONLY is set.
func hasV6Only(fd uintptr) bool {
	value, err := windows.GetsockoptInt(windows.Handle(fd), windows.IPPROTO_IPV6, windows.IPV6_V6ONLY)
	return err == nil && value != 0
}
