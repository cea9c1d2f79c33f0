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
	MaxStrangers  = 512             // of addresses where no member is known to be
	MaxPerAddress = 128             // of one address; those of members' addresses have these places beside MaxStrangers
	maxKnown      = 4096            // of members' addresses, all in all
	StrangerTime  = 5 * time.Second // for TLS, the request and the handshake together
)

// A door counts strangers, by address. When one address has too many, its oldest
// is closed. When all addresses together have too many, the oldest of the address
// that has the most is closed. An attacker that opens silent connections therefore
// closes its own, and a peer gets in if it proves itself before that many more have
// come. A door may be used concurrently.
type door struct {
	mu      sync.Mutex
	waiting map[string][]*stranger // guarded by mu, like all below; by address, oldest first
	unknown int                    // of them, those from addresses that were not known
	known   int                    // the others
	members map[string]struct{}    // addresses that members announce
	inside  map[string]int         // connections of members, by the address that they come from
	atHTTP  map[net.Conn]*stranger // those that the node's own server has not handed over yet
}

// A stranger is one such connection.
type stranger struct {
	conn    net.Conn
	address string
	began   time.Time
	known   bool // a member is known to be at its address
	gone    bool // guarded by door.mu
	timer   *time.Timer
}

func newDoor() *door {
	return &door{
		waiting: make(map[string][]*stranger), inside: make(map[string]int), atHTTP: make(map[net.Conn]*stranger),
	}
}

// AddressOf returns what counts as the address of a connection from remote: that
// of its host, and for IPv6 the network of 64 bits that hosts have for themselves.
func AddressOf(remote string) string {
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
func remoteOf(conn net.Conn) string {
	if a := conn.RemoteAddr(); a != nil {
		return a.String()
	}
	return ""
}

// enter lets in a stranger, and breaks the connection of another one if that
// takes its place.
func (d *door) enter(conn net.Conn, address string, http bool) *stranger {
	s := &stranger{conn: conn, address: address, began: time.Now()}
	d.mu.Lock()
	_, announced := d.members[address]
	s.known = (announced || d.inside[address] > 0) && d.known < maxKnown
	var first *stranger
	if same := d.waiting[address]; len(same) >= MaxPerAddress {
		first = same[0]
	} else if !s.known && d.unknown >= MaxStrangers {
		first = d.greediestLocked()
	}
	if first != nil {
		d.removeLocked(first)
	}
	d.waiting[address] = append(d.waiting[address], s)
	d.countLocked(s, 1)
	if http {
		d.atHTTP[conn] = s
		s.timer = time.AfterFunc(StrangerTime, func() { d.expel(s) })
	}
	d.mu.Unlock()
	if first != nil {
		breakConn(first.conn)
	}
	return s
}

// greediestLocked returns the oldest stranger of the address that has the most, of
// those that are not known. Of addresses that have as many it is the oldest of all.
func (d *door) greediestLocked() (oldest *stranger) {
	most := 0
	for _, same := range d.waiting {
		first, count := (*stranger)(nil), 0
		for _, s := range same {
			if s.known {
				continue
			}
			if count++; first == nil {
				first = s
			}
		}
		if first != nil && (count > most || count == most && first.began.Before(oldest.began)) {
			oldest, most = first, count
		}
	}
	return oldest
}

// removeLocked takes a stranger out, and reports whether it was in.
func (d *door) removeLocked(s *stranger) bool {
	if s.gone {
		return false
	}
	s.gone = true
	if s.timer != nil {
		s.timer.Stop()
	}
	delete(d.atHTTP, s.conn)
	same := slices.DeleteFunc(d.waiting[s.address], func(other *stranger) bool { return other == s })
	if d.waiting[s.address] = same; len(same) == 0 {
		delete(d.waiting, s.address)
	}
	d.countLocked(s, -1)
	return true
}

func (d *door) countLocked(s *stranger, more int) {
	if s.known {
		d.known += more
	} else {
		d.unknown += more
	}
}

// leave is called when a stranger has proved itself, or is none any more.
func (d *door) leave(s *stranger) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.removeLocked(s)
}

// expel breaks the connection of a stranger that has used up its time.
func (d *door) expel(s *stranger) {
	d.mu.Lock()
	in := d.removeLocked(s)
	d.mu.Unlock()
	if in {
		breakConn(s.conn)
	}
}

// takeOver returns the stranger of a connection that was asked to be upgraded, own
// says over a listener of the node's own, or nil when it has been broken. From then
// on the handshake bounds its time.
func (d *door) takeOver(conn net.Conn, address string, own bool) *stranger {
	if !own {
		return d.enter(conn, address, false)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.atHTTP[conn]
	if s != nil {
		delete(d.atHTTP, conn)
		s.timer.Stop()
	}
	return s
}

// closed is called when the node's own server has closed a connection.
func (d *door) closed(conn net.Conn) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if s := d.atHTTP[conn]; s != nil {
		d.removeLocked(s)
	}
}

// count counts the connections of members, by where they come from, which need
// not be what they announce: 1 more or less.
func (d *door) count(address string, more int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.inside[address] += more; d.inside[address] <= 0 {
		delete(d.inside, address)
	}
}

// follow notes where members are.
func (d *door) follow(v *cluster.View) {
	members := make(map[string]struct{}, len(v.Members))
	for i := range v.Members {
		members[AddressOf(v.Members[i].Addr)] = struct{}{}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.members = members
}

// strangers returns how many there are.
func (d *door) strangers() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.unknown + d.known
}
