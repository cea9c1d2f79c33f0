//go:build !unix

package peer

import "net"

// onlyIPv6 reports whether a listener on all addresses takes no connections of IPv4,
// which cannot be told here.
func onlyIPv6(net.Listener) bool { return false }
