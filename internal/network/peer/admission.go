package peer

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/state/cluster"
)

// Limits on unauthenticated connections, which are inbound connections that
// have not completed the handshake.
const (
	// MaxUnauthenticated limits the total number of unauthenticated connections
	// from addresses that belong to no known member.
	MaxUnauthenticated = 512
	// MaxPerAddress limits the number of unauthenticated connections from a
	// single address. Connections from a member's address do not count toward
	// MaxUnauthenticated.
	MaxPerAddress  = 128
	maxFromMembers = 4096 // maxFromMembers limits the total from members' addresses.
	// AuthTimeout bounds the TLS handshake, the HTTP request and the peer
	// handshake combined.
	AuthTimeout = 5 * time.Second
)

// An admissionLimiter bounds the number of unauthenticated connections. When an
// address reaches its limit, its oldest connection is closed. When the total
// reaches its limit, the address with the most connections loses its oldest
// connection. Opening many idle connections therefore only evicts the
// attacker's own connections. A real peer is admitted as long as it
// authenticates before its connection becomes the oldest.
//
// An admissionLimiter is safe for concurrent use.
type admissionLimiter struct {
	// mu guards the fields below.
	mu          sync.Mutex
	pending     map[string][]*unauthConn // connections by address, oldest first
	unknown     int                      // number pending from non-member addresses
	known       int                      // number pending from member addresses
	memberAddrs map[string]struct{}      // addresses that members advertise
	memberConns map[string]int           // member connection count by source address
	inHTTP      map[net.Conn]*unauthConn // connections still owned by the HTTP server
}

// An unauthConn is an inbound connection that has not completed the handshake.
type unauthConn struct {
	conn    net.Conn
	address string
	start   time.Time
	known   bool // whether address belongs to a known member
	removed bool // guarded by admissionLimiter.mu
	timer   *time.Timer
}

func newAdmissionLimiter() *admissionLimiter {
	return &admissionLimiter{
		pending:     make(map[string][]*unauthConn),
		memberConns: make(map[string]int),
		inHTTP:      make(map[net.Conn]*unauthConn),
	}
}

// AdmissionKey returns the key under which connections from remote are counted.
// The key is the IP address for IPv4, and the /64 prefix for IPv6, where a
// single host usually controls a whole /64.
func AdmissionKey(remote string) string {
	host, _, err := net.SplitHostPort(remote)
	if err != nil {
		host = remote
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return host
	}
	ip = ip.Unmap().WithZone("")
	if ip.Is6() {
		if network, err := ip.Prefix(64); err == nil {
			return network.String()
		}
	}
	return ip.String()
}

// remoteAddr returns conn's remote address, or "" if it has none.
func remoteAddr(conn net.Conn) string {
	if a := conn.RemoteAddr(); a != nil {
		return a.String()
	}
	return ""
}

// add starts tracking conn. If a limit has been reached, it closes an older
// connection to make room. The http argument is true if conn belongs to the
// node's HTTP server. Such a connection is closed unless it is upgraded within
// AuthTimeout.
func (l *admissionLimiter) add(conn net.Conn, address string, http bool) *unauthConn {
	u := &unauthConn{conn: conn, address: address, start: time.Now()}
	l.mu.Lock()
	_, advertised := l.memberAddrs[address]
	u.known = (advertised || l.memberConns[address] > 0) && l.known < maxFromMembers
	var victim *unauthConn
	if conns := l.pending[address]; len(conns) >= MaxPerAddress {
		victim = conns[0]
	} else if !u.known && l.unknown >= MaxUnauthenticated {
		victim = l.victimLocked()
	}
	if victim != nil {
		l.removeLocked(victim)
	}
	l.pending[address] = append(l.pending[address], u)
	l.countLocked(u, 1)
	if http {
		l.inHTTP[conn] = u
		u.timer = time.AfterFunc(AuthTimeout, func() { l.expire(u) })
	}
	l.mu.Unlock()
	if victim != nil {
		abortConn(victim.conn)
	}
	return u
}

// victimLocked returns the connection to evict, which is the oldest one from
// the non-member address with the most connections. Ties between addresses go
// to the oldest connection. l.mu must be held.
func (l *admissionLimiter) victimLocked() (oldest *unauthConn) {
	maxCount := 0
	for _, conns := range l.pending {
		first := (*unauthConn)(nil)
		count := 0
		for _, u := range conns {
			if u.known {
				continue
			}
			count++
			if first == nil {
				first = u
			}
		}
		if first != nil && (count > maxCount || (count == maxCount && first.start.Before(oldest.start))) {
			oldest = first
			maxCount = count
		}
	}
	return oldest
}

// removeLocked stops tracking u and reports whether u was still tracked. l.mu
// must be held.
func (l *admissionLimiter) removeLocked(u *unauthConn) bool {
	if u.removed {
		return false
	}
	u.removed = true
	if u.timer != nil {
		u.timer.Stop()
	}
	delete(l.inHTTP, u.conn)
	conns := slices.DeleteFunc(l.pending[u.address], func(other *unauthConn) bool { return other == u })
	l.pending[u.address] = conns
	if len(conns) == 0 {
		delete(l.pending, u.address)
	}
	l.countLocked(u, -1)
	return true
}

func (l *admissionLimiter) countLocked(u *unauthConn, delta int) {
	if u.known {
		l.known += delta
	} else {
		l.unknown += delta
	}
}

// remove stops tracking u. It is called when the handshake succeeds or fails.
func (l *admissionLimiter) remove(u *unauthConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(u)
}

// expire closes a connection that was not upgraded within AuthTimeout.
func (l *admissionLimiter) expire(u *unauthConn) {
	l.mu.Lock()
	in := l.removeLocked(u)
	l.mu.Unlock()
	if in {
		abortConn(u.conn)
	}
}

// upgraded is called when conn has been hijacked from an HTTP server. It
// returns conn's tracking record, or nil if conn has already been evicted.
// After the call, the handshake deadline enforces AuthTimeout. If ownListener
// is false, conn came from the application's HTTP server and was not tracked
// before.
func (l *admissionLimiter) upgraded(conn net.Conn, address string, ownListener bool) *unauthConn {
	if !ownListener {
		return l.add(conn, address, false)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	u := l.inHTTP[conn]
	if u != nil {
		delete(l.inHTTP, conn)
		u.timer.Stop()
	}
	return u
}

// closed stops tracking a connection that the node's HTTP server has closed.
func (l *admissionLimiter) closed(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if u := l.inHTTP[conn]; u != nil {
		l.removeLocked(u)
	}
}

// addMemberConns adds delta to the number of authenticated member connections
// from address. A member's source address can differ from the address that it
// advertises.
func (l *admissionLimiter) addMemberConns(address string, delta int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.memberConns[address] += delta
	if l.memberConns[address] <= 0 {
		delete(l.memberConns, address)
	}
}

// updateMembers records the advertised addresses of the members in v.
func (l *admissionLimiter) updateMembers(v *cluster.View) {
	members := make(map[string]struct{}, len(v.Members))
	for i := range v.Members {
		members[AdmissionKey(v.Members[i].Addr)] = struct{}{}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.memberAddrs = members
}

// size returns the number of unauthenticated connections.
func (l *admissionLimiter) size() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.unknown + l.known
}
