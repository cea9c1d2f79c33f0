package gossip

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// transport implements memberlist's transport on top of Config.Link. It routes
// packets and streams by the Name of a memberlist.Address and ignores the Addr.
type transport struct {
	g *Gossip
	// packets is unbuffered, so a completed send implies that memberlist has
	// finished handling the previous packet.
	packets chan *memberlist.Packet
	accepts chan net.Conn // capacity MaxStreams, so sends never block
	streams streamSet

	mu        sync.Mutex
	pings     []pingSent       // guarded by mu; recent pings, oldest first
	joins     map[string]*join // guarded by mu; in-flight push/pulls, by join key
	leaveSent map[string]int   // guarded by mu; leave messages sent, by recipient
}

// A pingSent records a ping that memberlist sent, either as a probe or as a
// relay for another member.
type pingSent struct {
	seq uint32
	at  time.Time
}

// maxPings limits the number of outstanding pings, because memberlist starts a
// goroutine for each ping that it relays.
const maxPings = 512

// A join is a push/pull that is in flight.
type join struct {
	ctx context.Context
	to  Peer
	err error // dial error; set before memberlist's Join returns
}

var _ memberlist.NodeAwareTransport = (*transport)(nil)

func newTransport(g *Gossip) *transport {
	return &transport{
		g:         g,
		packets:   make(chan *memberlist.Packet),
		accepts:   make(chan net.Conn, MaxStreams),
		joins:     make(map[string]*join),
		leaveSent: make(map[string]int),
	}
}

// FinalAdvertiseAddr returns the dummy address that every member advertises.
func (t *transport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return dummyIP, dummyPort, nil
}

// errUnnamed is returned if memberlist sends to an address without a member
// name. RequireNodeNames should prevent that.
var errUnnamed = errors.New("peercache: gossip: destination has no member name")

// WriteTo always fails. Memberlist calls WriteToAddress instead.
func (t *transport) WriteTo([]byte, string) (time.Time, error) { return time.Now(), errUnnamed }

// DialTimeout always fails. Memberlist calls DialAddressTimeout instead.
func (t *transport) DialTimeout(string, time.Duration) (net.Conn, error) { return nil, errUnnamed }

// errPaused is returned for a packet that was delayed by a pause of this
// process.
var errPaused = errors.New("peercache: gossip: process was paused")

// WriteToAddress sends a packet to the member a.Name.
//
// An error from the Link is wrapped in a net.OpError, which memberlist counts
// as a failed probe. Memberlist treats any other error as a local failure and
// does not suspect the destination. WriteToAddress returns an error of this
// second kind during Close. It also does so after this process was paused,
// because the pause may have used up the ack timeout.
func (t *transport) WriteToAddress(b []byte, a memberlist.Address) (time.Time, error) {
	paused := t.g.waitIfPaused()
	now := time.Now()
	kind := classifyPacket(b)
	to, ok := t.chooseRecipient(kind, a.Name)
	t.recordOutgoing(b, to, now)
	if !ok {
		return now, errProbeSkipped
	}
	if !t.g.callbacks.Enter() {
		return now, ErrClosed
	}
	defer t.g.callbacks.Leave()
	if !isValidName(to) || to == t.g.cfg.Name {
		return now, nil // Drop replies to a node that supplied an invalid name.
	}
	if err := t.g.cfg.Link.Send(Peer{Name: to, Addr: t.g.table.addr(to)}, b); err != nil {
		return now, &net.OpError{Op: "write", Net: "tcp", Addr: logAddr(to), Err: err}
	}
	if paused {
		return now, errPaused
	}
	return now, t.throttle(kind)
}

// recordOutgoing records the pings in an outgoing packet for Close, and the
// leave messages for Leave. It must run before the sender enters the callbacks
// gate. That order guarantees that during Close, every ping is either recorded
// in time for releaseAckWaiters or fails with ErrClosed.
//
// to is empty if the packet is skipped. Its pings are still recorded, because
// memberlist waits for the ack of a relayed ping even if the ping was not sent.
func (t *transport) recordOutgoing(b []byte, to string, now time.Time) {
	err := validatePacket(b, func(m message) {
		t.g.table.observe(m)
		t.mu.Lock()
		defer t.mu.Unlock()
		switch {
		case m.kind == kindPing:
			t.expireLocked(now)
			t.pings = append(t.pings, pingSent{uint32(m.seq), now})
			t.g.table.recordPing(to, now)
		case m.left && to != "" && string(m.node) == t.g.cfg.Name:
			t.leaveSent[to]++
		}
	})
	if err != nil {
		t.g.warnIncompatible(err)
	}
}

// expireLocked removes the pings whose ack timeout has passed. t.mu must be
// held.
func (t *transport) expireLocked(now time.Time) {
	longest := max(maxAwareness*t.g.timing.interval, t.g.timing.ack)
	i := 0
	for i < len(t.pings) && now.Sub(t.pings[i].at) > longest {
		i++
	}
	t.pings = append(t.pings[:0], t.pings[i:]...)
}

// busy reports whether so many pings are outstanding that this member should
// not relay another ping for a peer.
func (t *transport) busy() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.expireLocked(time.Now())
	return len(t.pings) >= maxPings
}

// leaveProgress returns the number of leave messages sent so far, and whether
// each of the given members has been sent at least one.
func (t *transport) leaveProgress(members []Member) (sent int, all bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, n := range t.leaveSent {
		sent += n
	}
	for _, m := range members {
		if t.leaveSent[m.Name] == 0 {
			return sent, false
		}
	}
	return sent, true
}

// DialAddressTimeout opens a stream. a.Name is either a member's name or the
// key of an in-flight join.
func (t *transport) DialAddressTimeout(a memberlist.Address, timeout time.Duration) (net.Conn, error) {
	t.g.waitIfPaused()
	ctx := t.g.lifecycle.ctx
	to := Peer{Name: a.Name}
	t.mu.Lock()
	j := t.joins[a.Name]
	t.mu.Unlock()
	if j != nil {
		ctx = j.ctx
		to = j.to
	} else {
		to.Addr = t.g.table.addr(a.Name)
	}
	conn, err := t.open(ctx, to, timeout)
	if err != nil {
		if j != nil {
			j.err = err
		}
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: logAddr(to.Name), Err: err}
	}
	if j != nil {
		// Abort the push/pull when the join's context is done.
		stop := context.AfterFunc(ctx, func() { conn.Conn.Close() })
		inner := conn.close
		conn.close = func() error { stop(); return inner() }
	}
	return conn, nil
}

func (t *transport) open(ctx context.Context, to Peer, timeout time.Duration) (*stream, error) {
	if !t.g.callbacks.Enter() {
		return nil, ErrClosed
	}
	defer t.g.callbacks.Leave()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	conn, err := t.g.cfg.Link.Open(ctx, to)
	if err != nil {
		return nil, err
	}
	s, ok := t.streams.add(t.g, conn, to.logAddr(), false)
	if !ok {
		return nil, errors.New("peercache: gossip: too many streams")
	}
	return s, nil
}

// PacketCh returns the channel from which memberlist receives packets.
func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh returns the channel from which memberlist receives inbound streams.
// The channel is never closed, because memberlist would then try to handle a
// nil connection.
func (t *transport) StreamCh() <-chan net.Conn { return t.accepts }

// Shutdown does nothing, because Gossip.Close releases the transport's
// resources.
func (t *transport) Shutdown() error { return nil }

// releaseAckWaiters injects an ack for every outstanding ping, to unblock the
// memberlist goroutines that are waiting for one. It must be called after
// packet delivery has stopped and the callbacks gate is closed, but before
// memberlist's Shutdown, while memberlist still reads packets.
//
// Without the acks, the probe goroutine would wait for up to maxAwareness
// intervals, and each relay goroutine would wait for the ack timeout.
//
// Two dummy acks serve as barriers. Pings are recorded before the wait starts,
// and the first barrier ensures that a ping that is just being relayed has been
// recorded. The second barrier ensures that all acks have been handled.
func (t *transport) releaseAckWaiters() {
	const barrier = 0 // unused sequence number; memberlist starts at 1
	t.injectAck(barrier)
	t.mu.Lock()
	pings := t.pings
	t.pings = nil
	t.mu.Unlock()
	for _, p := range pings {
		t.injectAck(p.seq)
	}
	t.injectAck(barrier)
}

func (t *transport) injectAck(seq uint32) {
	t.packets <- &memberlist.Packet{Buf: ackPacket(seq), From: logAddr("self"), Timestamp: time.Now()}
}
