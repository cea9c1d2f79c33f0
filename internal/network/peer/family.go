package peer

import (
	"net"
	"syscall"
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
	only := false
	raw.Control(func(fd uintptr) { only = hasV6Only(fd) })
	return only
}
