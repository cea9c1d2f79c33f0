package kubernetes

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// An endpointSlice has the fields of a discovery.k8s.io/v1 EndpointSlice that
// determine the addresses of pods. The conditions of the endpoints are left out
// on purpose; see [Watcher.Discover].
type endpointSlice struct {
	Metadata    metadata   `json:"metadata"`
	AddressType IPFamily   `json:"addressType"` // may also be "FQDN"
	Endpoints   []endpoint `json:"endpoints"`
	Ports       []port     `json:"ports"`
}

type metadata struct {
	Name            string `json:"name"`
	ResourceVersion string `json:"resourceVersion"`
}

type endpoint struct {
	// Addresses has at least one element. Kubernetes defines no meaning for
	// the elements after the first.
	Addresses []string `json:"addresses"`
}

type port struct {
	Name     string `json:"name"`
	Protocol string `json:"protocol"`
	Port     uint16 `json:"port"` // the pods' port, or 0 if unspecified
}

// addresses returns the sorted host:port addresses in a Service's
// EndpointSlices. A Service has several slices if it has many pods, two IP
// families, or a named target port whose number differs between pods. A pod
// can be in two slices while it moves from one to the other.
//
// The addresses are all of one family. Otherwise a node would not recognize a
// member's second address, and would contact that address in every discovery
// round.
func addresses(byName map[string]endpointSlice, cfg *Config) ([]string, error) {
	if len(byName) == 0 {
		return nil, errors.New("no EndpointSlices found; check that the Service exists and has a selector")
	}
	byFamily := make(map[IPFamily][]string)
	var portErr error
	for _, name := range slices.Sorted(maps.Keys(byName)) { // sorted for a stable error
		slice := byName[name]
		if len(slice.Endpoints) == 0 || (slice.AddressType != IPv4 && slice.AddressType != IPv6) {
			continue
		}
		number, err := slice.peerPort(cfg)
		if err != nil {
			// During a rollout that adds the port, only the new pods have it.
			portErr = err
			continue
		}
		for _, e := range slice.Endpoints {
			if len(e.Addresses) == 0 {
				continue
			}
			if ip, err := netip.ParseAddr(e.Addresses[0]); err == nil {
				addr := netip.AddrPortFrom(ip, number).String()
				byFamily[slice.AddressType] = append(byFamily[slice.AddressType], addr)
			}
		}
	}
	for _, family := range []IPFamily{cfg.IPFamily, IPv4, IPv6} {
		if addrs := byFamily[family]; len(addrs) > 0 {
			slices.Sort(addrs)
			return slices.Compact(addrs), nil
		}
	}
	return nil, portErr
}

// peerPort returns the number of the port that cfg.Port selects.
func (s *endpointSlice) peerPort(cfg *Config) (uint16, error) {
	if number := cfg.portNumber(); number != 0 {
		return number, nil
	}
	tcp := make(map[string]uint16)
	for _, p := range s.Ports {
		if p.Protocol == "TCP" && p.Port != 0 {
			tcp[p.Name] = p.Port
		}
	}
	switch names := slices.Sorted(maps.Keys(tcp)); {
	case len(names) == 0:
		return 0, errors.New("no TCP port; add a port to the Service or set Port to a number")
	case cfg.Port == "" && len(names) == 1:
		return tcp[names[0]], nil
	case cfg.Port == "":
		return 0, fmt.Errorf("several TCP ports; set Port to one of %q", names)
	case tcp[cfg.Port] == 0:
		return 0, fmt.Errorf("no TCP port named %q among %q", cfg.Port, names)
	default:
		return tcp[cfg.Port], nil
	}
}
