package peer

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"

	"github.com/peercache/peercache/internal/model/protocol"
)

// AdvertiseAddr returns the host:port at which peers can dial listener. If the
// listener is bound to a wildcard address, AdvertiseAddr picks one of this
// host's IP addresses.
func AdvertiseAddr(listener net.Listener) (string, error) {
	addr := listener.Addr()
	tcp, ok := addr.(*net.TCPAddr)
	if !ok {
		if err := CheckDialable(addr.String()); err != nil {
			return "", fmt.Errorf("%w: %w", ErrNotDialable, err)
		}
		return addr.String(), nil
	}
	if len(tcp.IP) > 0 && !tcp.IP.IsUnspecified() {
		return addr.String(), nil
	}
	addrs, err := hostAddresses()
	if err != nil {
		return "", protocol.Errorf("Advertise: list network interfaces: %w", err)
	}
	accepted := families{v4: true, v6: true}
	switch {
	case tcp.IP.To4() != nil:
		accepted.v6 = false
	case onlyIPv6(listener):
		accepted.v4 = false
	}
	best := bestAddress(addrs, accepted)
	if !best.IsValid() {
		return "", errors.New("peercache: Advertise: not set, and no network interface " +
			"with a dialable address is up in the listener's address family")
	}
	return net.JoinHostPort(best.String(), strconv.Itoa(tcp.Port)), nil
}

// ErrNotDialable is returned by AdvertiseAddr if peers could not dial the
// listener's address.
var ErrNotDialable = errors.New("listener address cannot be dialed by peers")

// families is the set of IP address families that a listener accepts.
type families struct{ v4, v6 bool }

// A hostAddress is an IP address of one of this host's network interfaces.
type hostAddress struct {
	ip           netip.Addr
	running      bool // whether the interface is up and has a carrier
	defaultRoute bool // whether ip is the default route's source address
}

// hostAddresses returns the IP addresses of all network interfaces.
func hostAddresses() ([]hostAddress, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	// Find the source addresses of the default routes. Dialing UDP only
	// performs a route lookup and sends no packets. The destinations are
	// reserved for documentation, so no more specific route matches them.
	routes := []netip.Addr{sourceAddrFor("udp4", "192.0.2.1:9"), sourceAddrFor("udp6", "[2001:db8::1]:9")}
	var all []hostAddress
	for _, i := range interfaces {
		addrs, err := i.Addrs()
		if err != nil {
			return nil, err
		}
		// A bridge with no ports attached is up but not running.
		const up = net.FlagUp | net.FlagRunning
		for _, a := range addrs {
			ipNet, ok := a.(*net.IPNet)
			if !ok {
				continue
			}
			ip, ok := netip.AddrFromSlice(ipNet.IP)
			if !ok {
				continue
			}
			ip = ip.Unmap()
			all = append(all, hostAddress{
				ip:           ip,
				running:      i.Flags&up == up,
				defaultRoute: ip == routes[0] || ip == routes[1],
			})
		}
	}
	return all, nil
}

// sourceAddrFor returns the source address that this host would use to reach
// the given destination, or the zero Addr if there is no route.
func sourceAddrFor(network, to string) netip.Addr {
	conn, err := net.Dial(network, to)
	if err != nil {
		return netip.Addr{}
	}
	defer conn.Close()
	if udp, ok := conn.LocalAddr().(*net.UDPAddr); ok {
		return udp.AddrPort().Addr().Unmap().WithZone("")
	}
	return netip.Addr{}
}

// bestAddress returns the address that peers are most likely to reach, or the
// zero Addr if none is usable. It considers only addresses of running
// interfaces in an accepted family. It prefers, in order, the source address of
// the default route, private IPv4, other IPv4, IPv6, loopback and link-local
// addresses. Ties go to the earliest address in addrs.
//
// A link-local address ranks last even if it has the default route. Hosts in
// IPv6-only networks, such as pods on EKS, have such a route for outgoing IPv4
// connections. Only IPv4 link-local addresses are usable at all.
func bestAddress(addrs []hostAddress, accepted families) (best netip.Addr) {
	bestRank := 0
	for _, a := range addrs {
		if rank := a.rank(accepted); rank > bestRank {
			best = a.ip
			bestRank = rank
		}
	}
	return best
}

// rank scores the address for bestAddress. Higher is better, and 0 means that
// the address is unusable.
func (a *hostAddress) rank(accepted families) int {
	v4 := a.ip.Is4()
	familyAccepted := (v4 && accepted.v4) || (!v4 && accepted.v6)
	switch {
	case !a.running || !familyAccepted:
		return 0
	case v4 && (a.ip.IsLinkLocalUnicast() || isTranslatorAddr(a.ip)):
		return 1
	case a.ip.IsLinkLocalUnicast():
		return 0 // cannot be dialed without a zone, which differs between hosts
	case a.defaultRoute && v4 && !a.ip.IsLoopback():
		return 8
	case a.defaultRoute && !a.ip.IsLoopback():
		return 7
	case v4 && a.ip.IsPrivate():
		return 6
	case v4 && a.ip.IsGlobalUnicast():
		return 5
	case a.ip.IsGlobalUnicast():
		return 4
	case v4 && a.ip.IsLoopback():
		return 3
	case a.ip.IsLoopback():
		return 2
	default:
		return 0
	}
}

// isTranslatorAddr reports whether ip is in 192.0.0.0/29, which hosts in
// IPv6-only networks use to translate outgoing IPv4 connections (464XLAT, RFC
// 7335). Like a link-local address, it is not routed.
func isTranslatorAddr(ip netip.Addr) bool {
	return netip.PrefixFrom(netip.AddrFrom4([4]byte{192, 0, 0, 0}), 29).Contains(ip)
}

// Listen opens a TCP listener on addr, the configured listen address.
func Listen(ctx context.Context, addr string) (net.Listener, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", addr)
	if err != nil {
		return nil, protocol.Errorf("Listen: %w", err)
	}
	return ln, nil
}
