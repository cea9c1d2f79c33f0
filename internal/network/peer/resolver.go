package peer

import (
	"context"
	"net"
)

// A Resolver looks up the DNS records of seeds. Its functions behave like the
// methods of [net.Resolver] with the same names.
type Resolver struct {
	// LookupHost is nil if host names are passed to the dialer unresolved.
	LookupHost func(ctx context.Context, host string) ([]string, error)
	LookupSRV  func(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// NewResolver returns the resolver of a node. It uses the listener's LookupHost
// and LookupSRV methods if they exist, as on an in-memory network, and the
// system resolver otherwise. If customDialer is true, the system resolver looks
// up only SRV records, and the application's dialer resolves host names.
func NewResolver(listener net.Listener, customDialer bool) Resolver {
	r := Resolver{LookupSRV: net.DefaultResolver.LookupSRV}
	if !customDialer {
		r.LookupHost = net.DefaultResolver.LookupHost
	}
	if l, ok := listener.(interface {
		LookupHost(ctx context.Context, host string) ([]string, error)
	}); ok {
		r.LookupHost = l.LookupHost
	}
	if l, ok := listener.(interface {
		LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
	}); ok {
		r.LookupSRV = l.LookupSRV
	}
	return r
}
