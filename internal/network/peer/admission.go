package peer

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/state/cluster"
)

// Bounds on what strangers can make a node hold. A stranger is a connection of which the other end
// has not proved itself yet.
const (
	MaxUnauthenticated = 512             // of addresses where no member is known to be
	MaxPerAddress      = 128             // of one address; those of members' addresses have these places beside MaxStrangers
	maxFromMembers     = 4096            // of members' addresses, all in all
	AuthTimeout        = 5 * time.Second // for TLS, the request and the handshake together
)

// A door counts strangers, by address. When one address has too many, its oldest
// is closed. When all addresses together have too many, the oldest of the address
// that has the most is closed. An attacker that opens silent connections therefore
// closes its own, and a peer gets in if it proves itself before that many more have
// come. A door may be used concurrently.
type admissionLimiter struct {
	mu          sync.Mutex
	pending     map[string][]*unauthConn // guarded by mu, like all below; by address, oldest first
	unknown     int                      // of them, those from addresses that were not known
	known       int                      // the others
	memberAddrs map[string]struct{}      // addresses that members announce
	memberConns map[string]int           // connections of members, by the address that they come from
	inHTTP      map[net.Conn]*unauthConn // those that the node's own server has not handed over yet
}

// A stranger is one such connection.
type unauthConn struct {
	conn    net.Conn
	address string
	start   time.Time
	known   bool // a member is known to be at its address
	removed bool // guarded by door.mu
	timer   *time.Timer
}

func newAdmissionLimiter() *admissionLimiter {
	return &admissionLimiter{
		pending: make(map[string][]*unauthConn), memberConns: make(map[string]int), inHTTP: make(map[net.Conn]*unauthConn),
	}
}

// AddressOf returns what counts as the address of a connection from remote: that
// of its host, and for IPv6 the network of 64 bits that hosts have for themselves.
func AdmissionKey(remote string) string {
	host, _, err := net.SplitHostPort(remote)
	if err != nil {
		host = remote
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return host
	}
	if ip = ip.Unmap().WithZone(""); ip.Is6() {
		if network, err := ip.Prefix(64); err == nil {
			return network.String()
		}
	}
	return ip.String()
}

// remoteOf returns the address that a connection comes from, for people and for AddressOf.
func remoteAddr(conn net.Conn) string {
	if a := conn.RemoteAddr(); a != nil {
		return a.String()
	}
	return ""
}

// enter lets in a stranger, and breaks the connection of another one if that
// takes its place.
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

// greediestLocked returns the oldest stranger of the address that has the most, of
// those that are not known. Of addresses that have as many it is the oldest of all.
func (l *admissionLimiter) victimLocked() (oldest *unauthConn) {
	maxCount := 0
	for _, conns := range l.pending {
		first, count := (*unauthConn)(nil), 0
		for _, u := range conns {
			if u.known {
				continue
			}
			if count++; first == nil {
				first = u
			}
		}
		if first != nil && (count > maxCount || count == maxCount && first.start.Before(oldest.start)) {
			oldest, maxCount = first, count
		}
	}
	return oldest
}

// removeLocked takes a stranger out, and reports whether it was in.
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
	if l.pending[u.address] = conns; len(conns) == 0 {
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

// leave is called when a stranger has proved itself, or is none any more.
func (l *admissionLimiter) remove(u *unauthConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(u)
}

// expel breaks the connection of a stranger that has used up its time.
func (l *admissionLimiter) expire(u *unauthConn) {
	l.mu.Lock()
	in := l.removeLocked(u)
	l.mu.Unlock()
	if in {
		abortConn(u.conn)
	}
}

// takeOver returns the stranger of a connection that was asked to be upgraded, own
// says over a listener of the node's own, or nil when it has been broken. From then
// on the handshake bounds its time.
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

// closed is called when the node's own server has closed a connection.
func (l *admissionLimiter) closed(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if u := l.inHTTP[conn]; u != nil {
		l.removeLocked(u)
	}
}

// count counts the connections of members, by where they come from, which need
// not be what they announce: 1 more or less.
func (l *admissionLimiter) addMemberConns(address string, delta int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.memberConns[address] += delta; l.memberConns[address] <= 0 {
		delete(l.memberConns, address)
	}
}

// follow notes where members are.
func (l *admissionLimiter) updateMembers(v *cluster.View) {
	members := make(map[string]struct{}, len(v.Members))
	for i := range v.Members {
		members[AdmissionKey(v.Members[i].Addr)] = struct{}{}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.memberAddrs = members
}

// strangers returns how many there are.
func (l *admissionLimiter) size() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.unknown + l.known
}
