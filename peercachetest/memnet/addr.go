package memnet

import (
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"syscall"
)

// namedAddr is a net.Addr whose host is a name rather than an IP address, such
// as "node-1:7600".
type namedAddr string

func (a namedAddr) Network() string { return "tcp" }
func (a namedAddr) String() string  { return string(a) }

// makeAddr returns a *net.TCPAddr if host is an IP address, and a namedAddr
// otherwise.
func makeAddr(host string, port int) net.Addr {
	if ip, err := netip.ParseAddr(host); err == nil {
		return net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip, uint16(port)))
	}
	return namedAddr(net.JoinHostPort(host, strconv.Itoa(port)))
}

// splitAddr splits a host:port address. The host may be empty, and the port
// must be numeric.
func splitAddr(address string) (host string, port int, err error) {
	host, p, err := net.SplitHostPort(address)
	if err != nil {
		return "", 0, err
	}
	n, err := strconv.ParseUint(p, 10, 16)
	if err != nil {
		return "", 0, &net.AddrError{Err: "invalid port", Addr: address}
	}
	return canonical(host), int(n), nil
}

// hostName returns the canonical host name for s, which is a host or a
// host:port address.
func hostName(s string) string {
	if host, _, err := net.SplitHostPort(s); err == nil {
		s = host
	}
	return canonical(s)
}

// canonical returns the canonical form of host if it is an IP address. Other
// names are copied, so that the network can keep the result.
func canonical(host string) string {
	if ip, err := netip.ParseAddr(host); err == nil {
		return ip.Unmap().String()
	}
	return strings.Clone(host)
}

func unspecified(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "" || (err == nil && ip.IsUnspecified())
}

func checkNetwork(op, network string) error {
	switch network {
	case "tcp", "tcp4", "tcp6":
		return nil
	}
	return &net.OpError{Op: op, Net: network, Err: net.UnknownNetworkError(network)}
}

// opError wraps err in a *net.OpError in the same way as package net.
func opError(op string, source, addr net.Addr, err error) error {
	if number, ok := err.(syscall.Errno); ok { //nolint:errorlint // only a bare errno becomes a SyscallError
		call := op
		switch op {
		case "dial":
			call = "connect"
		case "listen":
			call = "bind"
		}
		err = os.NewSyscallError(call, number)
	}
	return &net.OpError{Op: op, Net: "tcp", Source: source, Addr: addr, Err: err}
}
