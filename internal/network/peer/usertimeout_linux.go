package peer

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// userTimeoutFactor is TCP_USER_TIMEOUT as a multiple of the heartbeat timeout.
// The kernel's timeout also runs while the peer acknowledges packets but does
// not read from its socket, so a shorter timeout would cause this failure:
//
//  1. Thousands of callers send requests at once, and the peer's process is too
//     busy to read for two seconds.
//  2. The kernel closes the connection, and the calls on it fail.
//  3. The calls are retried, and the keys that the peer was loading are loaded
//     again.
//
// With this factor, mux.Options.SilenceTimeout expires before the kernel's
// timeout whenever a reply is outstanding. That is preferable because
// SilenceTimeout accounts for scheduler lag.
const userTimeoutFactor = 5

// boundUnacknowledged sets TCP_USER_TIMEOUT on conn's underlying socket, if it
// has one, to limit how long written data may remain unacknowledged. By
// default, the kernel retransmits with exponential backoff for about 15
// minutes. timeout is the heartbeat timeout.
func boundUnacknowledged(conn net.Conn, timeout time.Duration) {
	if below, ok := conn.(interface{ NetConn() net.Conn }); ok {
		conn = below.NetConn()
	}
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return
	}
	// Errors are ignored because mux.Options.SilenceTimeout detects most dead
	// connections without this option.
	raw.Control(func(fd uintptr) {
		millis := int(max(userTimeoutFactor*timeout.Milliseconds(), 1))
		unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, millis)
	})
}
