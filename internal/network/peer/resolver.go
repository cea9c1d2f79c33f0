package peer

import (
	"context"
	"net"
)

// A lookup returns the addresses of a host name.
type lookupFunc = func(ctx context.Context, host string) (addrs []string, err error)

// Resolver returns how host names are looked up: as a listener that brings its own lookup does, such
// as that of an in-memory network; else as the system does, or, where the program dials for itself,
// not at all, and names are for it.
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
