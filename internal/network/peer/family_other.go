//go:build !unix

package peer

import "net"

// onlyIPv6 reports whether a wildcard listener rejects IPv4 connections. This
// platform offers no way to check, so it returns false.
func onlyIPv6(net.Listener) bool { return false }
