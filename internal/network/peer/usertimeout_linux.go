package peer

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// unreadFactor is how many times the heartbeats' timeout the kernel waits before it breaks a
// connection. It counts the time in which the peer acknowledges everything and reads nothing as well:
//
//  1. Thousands of callers ask at once, and the peer's process does not come to read for two
//     seconds. 2. The kernel breaks the connection, and the calls on it fail. 3. What the peer loads
//     for them is loaded once more.
//
// So where this side waits for something, mux.Options.Silence strikes first: it knows when a process was late.
const userTimeoutFactor = 5

// boundUnacknowledged bounds how long what is written to a connection may stay
// unacknowledged before the kernel breaks it, where conn is a socket or is made
// of one. Else the kernel would send it again for a quarter of an hour, at times
// that are farther and farther apart. timeout is that of the heartbeats.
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
	// Where it cannot be set, mux.Options.Silence does as well, if not in all cases.
	raw.Control(func(fd uintptr) {
		unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(max(userTimeoutFactor*timeout.Milliseconds(), 1)))
	})
}
