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

// CheckHostPort reports what keeps addr from being dialed.
func CheckHostPort(addr string) error {
	if len(addr) > protocol.MaxAddrBytes {
		return fmt.Errorf("address %q...: %d bytes, more than a host of %d bytes and a port", addr[:20], len(addr), protocol.MaxHostBytes)
	}
	if strings.Contains(addr, "://") {
		return fmt.Errorf("address %s: a URL; only host:port is wanted", addr)
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return err
	}
	if host == "" {
		return fmt.Errorf("address %s: no host", addr)
	}
	if len(host) > protocol.MaxHostBytes {
		return fmt.Errorf("address %q...: a host of %d bytes, at most %d are possible", addr[:20], len(host), protocol.MaxHostBytes)
	}
	for _, b := range []byte(host) {
		if b <= ' ' || b == 0x7f {
			return fmt.Errorf("address %q: bad host", addr) // it would end the line of a request's header
		}
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("address %s: bad port %q", addr, port)
	}
	return nil
}

// CheckDialable reports what keeps peers on other hosts from dialing addr.
func CheckDialable(addr string) error {
	if err := CheckHostPort(addr); err != nil {
		return err
	}
	host, _, _ := net.SplitHostPort(addr)
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return nil // a name
	}
	switch ip = ip.Unmap(); {
	case ip.IsUnspecified():
		return fmt.Errorf("address %s: stands for any address, peers need a certain one", addr)
	case ip.IsMulticast() || ip == netip.AddrFrom4([4]byte{255, 255, 255, 255}):
		return fmt.Errorf("address %s: stands for many hosts, peers need that of this one", addr)
	case ip.Is6() && ip.IsLinkLocalUnicast() && ip.Zone() == "":
		return fmt.Errorf("address %s: is of one link and does not say of which, so nobody can dial it", addr)
	default:
		return nil
	}
}

// IsEverywhere reports whether a listener at addr is reached at all addresses of
// its host.
func IsWildcard(addr net.Addr) bool {
	if tcp, ok := addr.(*net.TCPAddr); ok {
		return len(tcp.IP) == 0 || tcp.IP.IsUnspecified()
	}
	host, _, err := net.SplitHostPort(addr.String())
	if err != nil {
		return false
	}
	ip := net.ParseIP(host)
	return host == "" || ip != nil && ip.IsUnspecified()
}

// IsLoopback reports whether only this host reaches a host:port.
func IsLoopback(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

// CheckPath reports what keeps path from being asked for as it is.
func CheckPath(p string) error {
	switch {
	case !strings.HasPrefix(p, "/") || !strings.HasSuffix(p, "/"):
		return fmt.Errorf("%q does not begin and end with a slash", p)
	case (&url.URL{Path: p}).EscapedPath() != p:
		return fmt.Errorf("%q has a character that needs escaping", p)
	case p != "/" && path.Clean(p)+"/" != p:
		return fmt.Errorf("%q is not the shortest way to write that path", p) // a ServeMux would redirect
	default:
		return nil
	}
}
