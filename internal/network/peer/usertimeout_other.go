//go:build !linux

package peer

import (
	"net"
	"time"
)

// boundUnacknowledged does nothing: the bound is mux.Options.Silence here.
func boundUnacknowledged(net.Conn, time.Duration) {}
