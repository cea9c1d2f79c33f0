package memnet

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"time"
)

// Anonymous is the name of the host that [Network.DialContext] dials from.
const Anonymous = "anonymous"

// defaultBuffer is the default buffer size, in bytes, for each direction of a
// connection.
const defaultBuffer = 256 << 10

// Network is an in-memory network. Use [New] to create one. It is safe for
// concurrent use, and only [Network.DialContext] blocks.
type Network struct {
	start time.Time

	// mu guards the fields below and the state of all hosts, links, listeners
	// and connections, so that faults take effect atomically. It is held at
	// most for the time it takes to copy a buffer, and never while blocking. A
	// host's clock.mu may be acquired while holding mu.
	mu                sync.Mutex
	hosts             map[string]*Host
	links             map[linkKey]*link
	names             map[string][]string
	services          map[string][]net.SRV
	delay             time.Duration // default delay for new links
	jitter            time.Duration // default jitter for new links
	rate              int           // default rate limit for new links
	random            *rand.Rand    // source of jitter
	buffer            int
	noRetransmitDelay bool              // set by SetRetransmission(false)
	onUnknownHost     func(host string) // callback set by Strict
	// The changes channel is closed at the next state change that may unblock a
	// dial or end a pause. It is nil if no goroutine is waiting.
	changes chan struct{}
	closed  bool
}

// New returns a network with no hosts, faults or delays. Call it inside the
// synctest bubble that will use it.
func New() *Network {
	return &Network{
		start:    time.Now(),
		hosts:    make(map[string]*Host),
		links:    make(map[linkKey]*link),
		names:    make(map[string][]string),
		services: make(map[string][]net.SRV),
		buffer:   defaultBuffer,
		random:   rand.New(rand.NewPCG(0, 0)),
	}
}

// now returns the monotonic time since the network was created.
func (nw *Network) now() time.Duration { return time.Since(nw.start) }

// Host returns the host with the given name, creating it if necessary. The name
// may also be a host:port address.
func (nw *Network) Host(name string) *Host {
	if net.ParseIP(hostName(name)) == nil {
		nw.checkHosts(name)
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	return nw.hostLocked(hostName(name))
}

// Strict registers a callback for catching misspelled host names. Before a
// fault is injected, f is called for each host in that fault that does not
// exist. f is also called before [Network.Host] creates a host whose name is
// not an IP address. The callback may call methods of the Network and may fail
// the test.
//
// Without Strict, faults may be injected for hosts that do not exist yet.
func (nw *Network) Strict(f func(host string)) {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.onUnknownHost = f
}

// checkHosts calls the function registered with Strict for each of the given
// hosts that does not exist. Fault injection methods call it before locking
// nw.mu.
func (nw *Network) checkHosts(hosts ...string) {
	nw.mu.Lock()
	unknown := nw.onUnknownHost
	hosts = slices.DeleteFunc(slices.Clone(hosts), func(host string) bool {
		return nw.hosts[hostName(host)] != nil
	})
	nw.mu.Unlock()
	if unknown != nil {
		for _, host := range hosts {
			unknown(hostName(host))
		}
	}
}

func (nw *Network) hostLocked(name string) *Host {
	h := nw.hosts[name]
	if h == nil {
		h = &Host{nw: nw, name: name, listeners: make(map[int]*listener), conns: make(map[*conn]struct{})}
		h.clock.created = time.Now()
		nw.hosts[name] = h
	}
	return h
}

// Listen listens on address, which has the form host:port, and creates the host
// if necessary. Port 0 picks a free port. Listen fails with EADDRINUSE if an
// open listener already has the address. Errors are of type *net.OpError with
// Op "listen".
//
// The listener has a backlog of 128 connections, and its connections support
// CloseWrite. In addition to implementing [net.Listener], it exposes the host's
// clock and resolver through these methods of [Host]:
//
//	Now() time.Time
//	Elapsed() time.Duration
//	Running(ctx context.Context) bool
//	LookupHost(ctx context.Context, name string) ([]string, error)
//	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
func (nw *Network) Listen(address string) (net.Listener, error) {
	host, port, err := splitAddr(address)
	if err == nil && unspecified(host) {
		err = &net.AddrError{Err: "missing host in listen address", Addr: address}
	}
	if err != nil {
		return nil, opError("listen", nil, nil, err)
	}
	return nw.Host(host).listen(port)
}

// DialContext connects to address from the host named [Anonymous]. See
// [Host.DialContext] for details.
func (nw *Network) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return nw.Host(Anonymous).DialContext(ctx, network, address)
}

// SetName registers a name that resolves to the given hosts, like a DNS record.
// It replaces any previous entry for the name. If no hosts are given, the name
// no longer resolves. The change affects only dials and lookups that start
// after the call.
func (nw *Network) SetName(name string, hosts ...string) {
	list := make([]string, len(hosts))
	for i, h := range hosts {
		list[i] = hostName(h)
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.names[canonical(name)] = list
}

// LookupHost resolves name, like [net.Resolver.LookupHost]. It returns the
// hosts registered with [Network.SetName], or name itself if it is an IP
// address or an existing host. For any other name it returns a *net.DNSError
// with IsNotFound set. Faults do not affect lookups. The caller owns the
// returned slice.
func (nw *Network) LookupHost(ctx context.Context, name string) ([]string, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	name = canonical(name)
	hosts, err := nw.resolve(name)
	if err != nil {
		return nil, err
	}
	if _, isIP := makeAddr(name, 0).(*net.TCPAddr); isIP {
		return hosts, nil
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	if nw.names[name] == nil && nw.hosts[name] == nil {
		return nil, notFound(name)
	}
	return hosts, nil
}

// SetSRV registers the SRV records of name, replacing any previous records. If
// no records are given, the name no longer has SRV records. A target must be
// spelled exactly like the host or the name that it refers to.
func (nw *Network) SetSRV(name string, records ...net.SRV) {
	records = slices.Clone(records)
	for i := range records {
		records[i].Target = strings.Clone(records[i].Target)
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.services[canonical(name)] = records
}

// LookupSRV returns the records registered with [Network.SetSRV], in the order
// in which they were given. It has the same signature as
// [net.Resolver.LookupSRV]. If there are no records, it returns a *net.DNSError
// with IsNotFound set. Faults do not affect lookups. The caller owns the
// returned records.
func (nw *Network) LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error) {
	if err := ctx.Err(); err != nil {
		return "", nil, err
	}
	if service != "" || proto != "" {
		name = "_" + service + "._" + proto + "." + name
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	var records []*net.SRV
	for _, r := range nw.services[canonical(name)] {
		records = append(records, &r)
	}
	if len(records) == 0 {
		return "", nil, notFound(name)
	}
	return name, records, nil
}

// resolve returns the hosts to dial for name. A name that was not registered
// with SetName resolves to itself, even if no such host exists.
func (nw *Network) resolve(name string) ([]string, error) {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	hosts, ok := nw.names[name]
	switch {
	case !ok:
		return []string{name}, nil
	case len(hosts) == 0:
		return nil, notFound(name)
	}
	return slices.Clone(hosts), nil
}

func notFound(name string) error {
	return &net.DNSError{Err: "no such host", Name: name, IsNotFound: true}
}

// SetBuffer sets the buffer size for each direction of new connections. Writes
// block once n bytes have been written but not read, so both ends can write up
// to n bytes before either reads. If n is zero or negative, the default of 256
// KiB is used.
func (nw *Network) SetBuffer(n int) {
	if n <= 0 {
		n = defaultBuffer
	}
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.buffer = n
}

// Open returns the number of connections that are open at one or both ends.
func (nw *Network) Open() int {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	ends := 0
	for _, h := range nw.hosts {
		ends += len(h.conns)
	}
	return ends / 2 // both ends are tracked until both are closed
}

// Bytes returns the total number of bytes that the first host has written to
// the second, including bytes that were not delivered.
func (nw *Network) Bytes(from, to string) int64 {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	if l := nw.links[linkKey{hostName(from), hostName(to)}]; l != nil {
		return l.bytes
	}
	return 0
}

// Close closes all listeners and connections and resumes paused hosts. Pending
// and future operations fail with net.ErrClosed. Close always returns nil.
// Calling it is optional, because an unclosed Network leaks nothing.
func (nw *Network) Close() error {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.closed = true
	for _, h := range nw.hosts {
		h.resumeLocked()
		for _, l := range h.listeners {
			l.closeLocked()
		}
		for c := range h.conns {
			if !c.closed {
				c.writeClosed = true
				c.closed = true
				c.finishCloseLocked()
			}
		}
	}
	nw.changedLocked()
	return nil
}

// changesLocked returns a channel that is closed by the next call to
// changedLocked.
func (nw *Network) changesLocked() <-chan struct{} {
	if nw.changes == nil {
		nw.changes = make(chan struct{})
	}
	return nw.changes
}

// changedLocked wakes blocked dials and goroutines that are waiting for a pause
// to end.
func (nw *Network) changedLocked() {
	if nw.changes != nil {
		close(nw.changes)
		nw.changes = nil
	}
}
