package peer

import (
	"context"
	"net"
)

// A lookupFunc resolves a host name to its IP addresses.
type lookupFunc = func(ctx context.Context, host string) (addrs []string, err error)

// Resolver returns the function that resolves host names. It uses the
// listener's LookupHost method if there is one, as on an in-memory network.
// Otherwise it uses the system resolver, unless customDialer is true. In that
// case it returns nil, and names are passed to the application's dialer
// unresolved.
func Resolver(listener net.Listener, customDialer bool) lookupFunc {
	if r, ok := listener.(interface {
		LookupHost(ctx context.Context, host string) ([]string, error)
	}); ok {
		return r.LookupHost
	}
	if customDialer {
		return nil
	}
	return net.DefaultResolver.LookupHost
}
