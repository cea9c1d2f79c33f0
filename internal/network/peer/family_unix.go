//go:build unix

package peer

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// onlyIPv6 reports whether a wildcard listener rejects IPv4 connections. It
// returns false if the socket option cannot be read.
func onlyIPv6(listener net.Listener) bool {
	socket, ok := listener.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return false
	}
	only := 0
	raw.Control(func(fd uintptr) {
		if v, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_IPV6, unix.IPV6_V6ONLY); err == nil {
			only = v
		}
	})
	return only != 0
}
