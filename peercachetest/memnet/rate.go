package memnet

import "time"

// rateChunkSize is the maximum segment size, in bytes, on a rate-limited link.
const rateChunkSize = 8 << 10

// Rate limits the bandwidth from the first host to the second, across all of
// their connections. Excess data is queued, and Write blocks once the
// connection's buffer is full. The limit applies to data sent after the call
// and does not affect handshakes. A zero or negative bytesPerSecond removes the
// limit.
func (nw *Network) Rate(from, to string, bytesPerSecond int) {
	nw.checkHosts(from, to)
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.linkLocked(hostName(from), hostName(to)).rate = max(bytesPerSecond, 0)
}

// RateAll is like [Network.Rate], but applies to all links in both directions,
// including loopback links and links of hosts created later. It replaces all
// previous limits. Call Rate afterwards to override individual links.
func (nw *Network) RateAll(bytesPerSecond int) {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.rate = max(bytesPerSecond, 0)
	for _, l := range nw.links {
		l.rate = nw.rate
	}
}

// transmitTimeLocked reserves bandwidth for n bytes and returns how long it
// takes to transmit them, including the time spent queued behind earlier data.
func (l *link) transmitTimeLocked(now time.Duration, n int) time.Duration {
	if l.rate == 0 {
		return 0
	}
	l.busyUntil = max(l.busyUntil, now) + time.Duration(n)*time.Second/time.Duration(l.rate)
	return l.busyUntil - now
}
