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

// Advertised returns the host:port at which peers can dial a listener: where it has
// no address of its own, one of this host's.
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
		return "", protocol.Errorf("Advertise: this host's addresses: %w", err)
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
		return "", errors.New("peercache: Advertise: not given, and this host has no address that peers could dial: no network is up in the listener's family")
	}
	return net.JoinHostPort(best.String(), strconv.Itoa(tcp.Port)), nil
}

// ErrNotDialable says that a listener's address is none that peers could dial.
var ErrNotDialable = errors.New("the listener's address is none that peers could dial")

// families are the kinds of addresses at which a listener is reached.
type families struct{ v4, v6 bool }

// A hostAddress is one of this host's addresses.
type hostAddress struct {
	ip           netip.Addr
	running      bool // its interface is up and has a carrier
	defaultRoute bool // the host's connections to far away come from it
}

// hostAddresses lists this host's addresses.
func hostAddresses() ([]hostAddress, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	// Nothing is sent: the system looks up from where it would be. The addresses are
	// for documentation, so that no more specific route leads to them.
	routes := []netip.Addr{sourceAddrFor("udp4", "192.0.2.1:9"), sourceAddrFor("udp6", "[2001:db8::1]:9")}
	var all []hostAddress
	for _, i := range interfaces {
		addrs, err := i.Addrs()
		if err != nil {
			return nil, err
		}
		const up = net.FlagUp | net.FlagRunning // a bridge without a member is up and does not run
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
			all = append(all, hostAddress{ip: ip, running: i.Flags&up == up, defaultRoute: ip == routes[0] || ip == routes[1]})
		}
	}
	return all, nil
}

// sourceFor returns the address from which this host would connect to another one; the
// zero Addr when there is no route.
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

// bestAddress picks the address that peers most likely reach, or the zero Addr if
// there is none: one of an interface that is up, and of a family that the listener
// takes; that of the default route, else a private IPv4 address, another one of IPv4,
// one of IPv6, and loopback last. Of several that are alike it is the first.
func bestAddress(addrs []hostAddress, accepted families) (best netip.Addr) {
	bestRank := 0
	for _, a := range addrs {
		if rank := a.rank(accepted); rank > bestRank {
			best, bestRank = a.ip, rank
		}
	}
	return best
}

// rank is the greater the better an address is; 0: it is of no use.
func (a *hostAddress) rank(accepted families) int {
	v4 := a.ip.Is4()
	switch {
	case !a.running || v4 && !accepted.v4 || !v4 && !accepted.v6:
		return 0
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
		return 0 // of one link only
	}
}

// Listen listens on an address that a program gave.
func Listen(ctx context.Context, addr string) (net.Listener, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", addr)
	if err != nil {
		return nil, protocol.Errorf("Listen: %w", err)
	}
	return ln, nil
}
