package peer

import (
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"path"
	"strconv"
	"strings"

	"github.com/peercache/peercache/internal/model/protocol"
)

// CheckHostPort returns an error if addr is not a well-formed host:port.
func CheckHostPort(addr string) error {
	if len(addr) > protocol.MaxAddrBytes {
		return fmt.Errorf("address %q...: %d bytes is too long for a host (maximum %d bytes) and a port",
			addr[:20], len(addr), protocol.MaxHostBytes)
	}
	if strings.Contains(addr, "://") {
		return fmt.Errorf("address %s: must be host:port, not a URL", addr)
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return err
	}
	if host == "" {
		return fmt.Errorf("address %s: no host", addr)
	}
	if len(host) > protocol.MaxHostBytes {
		return fmt.Errorf("address %q...: host is %d bytes long, maximum is %d",
			addr[:20], len(host), protocol.MaxHostBytes)
	}
	for _, b := range []byte(host) {
		// Whitespace and control characters would corrupt the HTTP Host header.
		if b <= ' ' || b == 0x7f {
			return fmt.Errorf("address %q: invalid host", addr)
		}
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("address %s: invalid port %q", addr, port)
	}
	return nil
}

// CheckDialable returns an error if addr is malformed or does not identify a
// single host that peers could dial.
func CheckDialable(addr string) error {
	if err := CheckHostPort(addr); err != nil {
		return err
	}
	host, _, _ := net.SplitHostPort(addr)
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return nil // host is a DNS name
	}
	ip = ip.Unmap()
	switch {
	case ip.IsUnspecified():
		return fmt.Errorf("address %s: wildcard address; peers need a specific IP address or host name", addr)
	case ip.IsMulticast() || ip == netip.AddrFrom4([4]byte{255, 255, 255, 255}):
		return fmt.Errorf("address %s: multicast or broadcast address; peers need a unicast address", addr)
	case ip.Is6() && ip.IsLinkLocalUnicast() && ip.Zone() == "":
		return fmt.Errorf("address %s: link-local address without a zone cannot be dialed", addr)
	default:
		return nil
	}
}

// IsLoopback reports whether the host in addr is localhost or a loopback IP
// address.
func IsLoopback(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback())
}

// CheckPath returns an error unless p is a clean URL path that begins and ends
// with a slash and needs no escaping.
func CheckPath(p string) error {
	switch {
	case !strings.HasPrefix(p, "/") || !strings.HasSuffix(p, "/"):
		return fmt.Errorf("%q does not begin and end with a slash", p)
	case (&url.URL{Path: p}).EscapedPath() != p:
		return fmt.Errorf("%q has a character that needs escaping", p)
	case p != "/" && path.Clean(p)+"/" != p:
		// http.ServeMux would redirect it
		return fmt.Errorf("%q is not a clean path", p)
	default:
		return nil
	}
}
