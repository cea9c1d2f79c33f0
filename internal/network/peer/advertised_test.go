package peer

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestBestAddress checks that a node prefers the address of its default route,
// within the address families that its listener accepts.
func TestBestAddress(t *testing.T) {
	up := func(ip string) hostAddress { return hostAddress{ip: netip.MustParseAddr(ip), running: true} }
	down := func(ip string) hostAddress { return hostAddress{ip: netip.MustParseAddr(ip)} }
	route := func(ip string) hostAddress {
		return hostAddress{ip: netip.MustParseAddr(ip), running: true, defaultRoute: true}
	}
	both := families{true, true}
	v4 := families{v4: true}
	v6 := families{v6: true}
	loopback := []hostAddress{up("127.0.0.1"), up("::1")}
	for name, c := range map[string]struct {
		addrs    []hostAddress
		accepted families
		want     string
	}{
		"container bridge listed before a public address": {
			[]hostAddress{up("172.17.0.1"), route("203.0.113.7")}, both, "203.0.113.7",
		},
		"bridge listed before a carrier-grade NAT address": {
			[]hostAddress{up("172.17.0.1"), route("100.64.3.4")}, both, "100.64.3.4",
		},
		"bridge listed before another private address": {
			[]hostAddress{up("172.17.0.1"), route("10.1.2.3")}, both, "10.1.2.3",
		},
		"bridge listed before an IPv6 address": {
			[]hostAddress{up("172.17.0.1"), route("2001:db8:1::5")}, both, "2001:db8:1::5",
		},
		"bridge down and no default route": {
			[]hostAddress{down("172.17.0.1"), up("203.0.113.7")}, both, "203.0.113.7",
		},
		"interface down": {
			[]hostAddress{down("10.0.0.1"), up("192.168.1.1")}, both, "192.168.1.1",
		},
		"default routes for both families": {
			[]hostAddress{route("2001:db8:1::5"), route("10.1.2.3")}, both, "10.1.2.3",
		},
		"IPv6 listener": {
			[]hostAddress{route("10.1.2.3"), up("fe80::1"), route("2001:db8:1::5")}, v6,
			"2001:db8:1::5",
		},
		"IPv6 listener without a route": {
			[]hostAddress{route("10.1.2.3"), up("fd00::1")}, v6, "fd00::1",
		},
		"IPv4 listener": {
			[]hostAddress{route("2001:db8:1::5"), up("192.168.1.1")}, v4, "192.168.1.1",
		},
		"private before public without a route": {
			[]hostAddress{up("203.0.113.7"), up("10.1.2.3")}, both, "10.1.2.3",
		},
		"no network":       {nil, both, "127.0.0.1"},
		"no network, IPv6": {nil, v6, "::1"},
		"only loopback is up": {
			[]hostAddress{down("10.1.2.3"), down("2001:db8:1::5")}, both, "127.0.0.1",
		},
		"IPv6 pod with a link-local IPv4 default route": {
			[]hostAddress{route("169.254.172.2"), up("fe80::1"), route("2001:db8:1::5")}, both, "2001:db8:1::5",
		},
		"link-local default route and no IPv6 route": {
			[]hostAddress{route("169.254.172.2"), up("fd00::5")}, both, "fd00::5",
		},
		"link-local default route and a private address": {
			[]hostAddress{route("169.254.172.2"), up("10.1.2.3")}, v4, "10.1.2.3",
		},
		"link-local IPv6 default route": {
			[]hostAddress{route("fe80::1"), up("10.1.2.3")}, both, "10.1.2.3",
		},
		"only link-local default routes": {
			[]hostAddress{route("169.254.172.2"), route("fe80::1")}, both, "127.0.0.1",
		},
		"464XLAT default route": {
			[]hostAddress{route("192.0.0.2"), route("2001:db8:1::5")}, both, "2001:db8:1::5",
		},
		"link-local addresses": {
			[]hostAddress{up("169.254.1.1"), up("fe80::1")}, both, "127.0.0.1",
		},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, c.want, bestAddress(append(loopback, c.addrs...), c.accepted).String())
		})
	}
	require.False(t, bestAddress([]hostAddress{down("10.1.2.3"), route("fe80::1")}, both).IsValid())
	require.Equal(t, "169.254.1.1", bestAddress([]hostAddress{up("fe80::1"), up("169.254.1.1")}, both).String())
}

// TestAdvertisedAddressIsDialable checks that the address chosen for a wildcard
// listener connects to that listener.
func TestAdvertisedAddressIsDialable(t *testing.T) {
	for _, network := range []string{"tcp", "tcp4", "tcp6"} {
		t.Run(network, func(t *testing.T) {
			listener, err := net.Listen(network, ":0")
			if err != nil {
				t.Skip("network not available: ", err)
			}
			defer listener.Close()
			addr, err := AdvertiseAddr(listener)
			require.NoError(t, err)
			conn, err := net.Dial("tcp", addr)
			require.NoError(t, err, addr)
			conn.Close()
		})
	}
}
