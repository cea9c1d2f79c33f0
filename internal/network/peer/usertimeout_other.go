//go:build !linux

package peer

import (
	"net"
	"time"
)

// boundUnacknowledged is a no-op on this platform. Dead connections are
// detected only by mux.Options.SilenceTimeout.
func boundUnacknowledged(net.Conn, time.Duration) {}
