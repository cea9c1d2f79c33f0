// Package memnet provides an in-memory network with fault injection, for
// testing programs that use TCP. Apart from the methods that package
// peercachetest lists, it may change in any release; see the
// [compatibility promise].
//
// A [Network] consists of hosts that can listen and dial. The resulting
// [net.Listener] and [net.Conn] values behave like real TCP sockets. They have
// ordered delivery, bounded buffers, deadlines, half-close, and refused and
// reset connections, with the same error types and errno values. Higher-level
// code such as net/http and crypto/tls runs on them unchanged.
//
// Faults can be injected and removed at any time, and they affect both existing
// and future connections. A link can be cut in one or both directions, slowed
// down, or have its connections reset. A host can be paused, crash, or lose
// power. Each host has its own clock, which can be skewed and which stops while
// the host is paused.
//
// # Virtual time
//
// The package is designed for [testing/synctest]. A goroutine that waits for
// the network is durably blocked, so when all goroutines in a bubble are
// waiting, the bubble's clock advances to the next timer or the test ends. A
// Network starts no goroutines, so it leaks nothing if it is never closed.
// Create the Network inside the bubble, and use it and its hosts and
// connections only there. A Network created outside of a bubble runs in real
// time.
//
// # Names
//
// A host name is an IP address or any other string without a colon, such as
// "node-1". A host is created when a test first listens on it or passes its
// name to [Network.Host]. Every method that takes a host name also accepts
// host:port and ignores the port. [Network.SetName] registers a name that
// resolves to several hosts, as in DNS, and [Network.SetSRV] registers SRV
// records.
//
// # Limitations
//
// The network does not model packets. Data is never lost, duplicated or
// reordered within a connection. Bandwidth is unlimited unless [Network.Rate]
// limits it, and latency comes from [Network.Delay] and [Network.Jitter].
// Retransmission is modeled only for links that are cut, as described in
// [Network.SetRetransmission].
//
// There are no TCP keepalives, and retransmission gives up only if the
// connection has a user timeout. Otherwise a connection over a cut link stays
// open until it is closed or reset, and resumes when the link heals. In
// addition to the methods of [net.Conn], connections have these methods:
//
//	CloseWrite() error
//	SetUserTimeout(d time.Duration) error // TCP_USER_TIMEOUT; disabled by default
//
// Closing a connection that has unread data closes it gracefully instead of
// resetting it. Only the outcome and round-trip time of the handshake are
// modeled, not its retransmissions. A dial over a cut link therefore continues
// as soon as the link heals. UDP is not supported.
//
// [compatibility promise]: https://github.com/peercache/peercache/blob/main/docs/UPGRADING.md#compatibility
package memnet
