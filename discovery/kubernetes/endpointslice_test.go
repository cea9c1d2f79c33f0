package kubernetes

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func tcp(name string, number uint16) port { return port{Name: name, Protocol: "TCP", Port: number} }

// sliceOf returns an EndpointSlice with one endpoint for each IP address.
func sliceOf(family IPFamily, ips string, ports ...port) endpointSlice {
	slice := endpointSlice{AddressType: family, Ports: ports}
	for ip := range strings.FieldsSeq(ips) {
		slice.Endpoints = append(slice.Endpoints, endpoint{Addresses: []string{ip}})
	}
	return slice
}

func TestAddresses(t *testing.T) {
	type list = []endpointSlice
	cache := tcp("cache", 7600)
	web := tcp("http", 80)
	udp := port{Name: "dns", Protocol: "UDP", Port: 53}
	v4 := sliceOf(IPv4, "10.0.0.1", cache)
	v6 := sliceOf(IPv6, "fd00::1", cache)
	for _, tt := range []struct {
		name    string
		cfg     Config
		slices  list
		want    string
		wantErr string
	}{
		{name: "no Service", wantErr: "check that the Service exists"},
		{name: "no pods", cfg: Config{Port: "cache"}, slices: list{sliceOf(IPv4, "")}},
		{
			name:   "pod in two slices",
			slices: list{sliceOf(IPv4, "10.0.0.3 10.0.0.2", cache), sliceOf(IPv4, "10.0.0.2 10.0.0.1", cache)},
			want:   "10.0.0.1:7600 10.0.0.2:7600 10.0.0.3:7600",
		},
		{name: "dual-stack with IPv4", cfg: Config{IPFamily: IPv4}, slices: list{v6, v4}, want: "10.0.0.1:7600"},
		{name: "dual-stack with IPv6", cfg: Config{IPFamily: IPv6}, slices: list{v4, v6}, want: "[fd00::1]:7600"},
		{name: "only IPv6", cfg: Config{IPFamily: IPv4}, slices: list{sliceOf(IPv4, ""), v6}, want: "[fd00::1]:7600"},
		{name: "only IPv4", cfg: Config{IPFamily: IPv6}, slices: list{v4}, want: "10.0.0.1:7600"},
		{name: "FQDN", slices: list{sliceOf("FQDN", "cache.example.com")}},
		{
			name: "endpoints without exactly one IP address",
			slices: list{{AddressType: IPv4, Ports: []port{cache}, Endpoints: []endpoint{
				{}, {Addresses: []string{"010.0.0.1"}}, {Addresses: []string{"10.0.0.2", "10.0.0.3"}},
			}}},
			want: "10.0.0.2:7600",
		},
		{name: "unnamed port", slices: list{sliceOf(IPv4, "10.0.0.1", tcp("", 81))}, want: "10.0.0.1:81"},
		{name: "one TCP port", slices: list{sliceOf(IPv4, "10.0.0.1", udp, cache)}, want: "10.0.0.1:7600"},
		{name: "port number", cfg: Config{Port: "81"}, slices: list{sliceOf(IPv4, "10.0.0.1")}, want: "10.0.0.1:81"},
		{
			name:   "named port that differs between pods",
			cfg:    Config{Port: "cache"},
			slices: list{sliceOf(IPv4, "10.0.0.2", web, tcp("cache", 7601)), v4, sliceOf(IPv4, "10.0.0.3", web)},
			want:   "10.0.0.1:7600 10.0.0.2:7601",
		},
		{name: "no TCP port", slices: list{sliceOf(IPv4, "10.0.0.1", udp, tcp("all", 0))}, wantErr: "no TCP port;"},
		{
			name:    "ambiguous port",
			slices:  list{sliceOf(IPv4, "10.0.0.1", web, cache)},
			wantErr: `set Port to one of ["cache" "http"]`,
		},
		{name: "unknown port", cfg: Config{Port: "x"}, slices: list{v4}, wantErr: `named "x" among ["cache"]`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			byName := make(map[string]endpointSlice)
			for i, slice := range tt.slices {
				byName[strconv.Itoa(i)] = slice
			}
			got, err := addresses(byName, &tt.cfg)
			if tt.wantErr != "" {
				require.ErrorContains(t, err, tt.wantErr)
			} else {
				require.NoError(t, err)
			}
			require.Equal(t, tt.want, strings.Join(got, " "))
		})
	}
}
