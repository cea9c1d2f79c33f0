package gossip

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
)

// A Gossip runs the gossip protocol for the local member. It is safe for
// concurrent use.
type Gossip struct {
	cfg       Config
	timing    timing
	table     *table
	transport *transport
	list      *memberlist.Memberlist
	conf      *memberlist.Config // list's config; see updateSuspicionMult
	sweeper   sweeper
	lifecycle lifecycle
	drops     dropCounts
	clock     clock.Clock
	warnings  clock.Throttle // limits the rate of warnIncompatible
	lastDeath deathRecord
	inbox     chan packet
	lost      chan string   // names of senders that are not in the member list
	changed   chan struct{} // pending OnChange call; capacity 1

	meta      atomic.Pointer[[]byte] // advertised metadata
	left      atomic.Bool            // whether Leave was called
	joinSeq   atomic.Uint64          // counter for the keys of transport.joins
	callbacks task.Gate              // in-flight calls to Config's callbacks and Link
	ops       task.Gate              // in-flight calls that use the memberlist
	wg        sync.WaitGroup         // goroutines started by this package

	// updateSem serializes the calls that Update and Leave make into
	// memberlist. It is a channel rather than a mutex because those calls block
	// on timers.
	updateSem chan struct{}
}

// lifecycle holds the shutdown state of a Gossip.
type lifecycle struct {
	ctx     context.Context // canceled by Close
	cancel  context.CancelFunc
	closing atomic.Bool
	done    chan struct{} // closed when shutdown is complete
}

// dropCounts counts incoming traffic that was discarded.
type dropCounts struct {
	malformed atomic.Uint64 // packets and streams that failed validation
	overflow  atomic.Uint64 // packets dropped because of overload
}

// A packet is a received packet that is waiting to be processed.
type packet struct {
	from Peer
	b    []byte
	at   time.Time
}

// inboxSize is the capacity of the queue of received packets. Packets that
// arrive while the queue is full are dropped.
const inboxSize = 256

// Start starts gossiping, with the local member as the only member. It returns
// an error that lists every invalid field of cfg, or ErrMeta if the metadata is
// invalid.
func Start(cfg Config) (*Gossip, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	g := &Gossip{
		cfg:       cfg,
		clock:     clock.NewSystem(),
		timing:    newTiming(cfg.Interval, cfg.Timeout),
		table:     newTable(cfg.Name, newTiming(cfg.Interval, cfg.Timeout)),
		inbox:     make(chan packet, inboxSize),
		lost:      make(chan string, 16),
		changed:   make(chan struct{}, 1),
		updateSem: make(chan struct{}, 1),
	}
	if err := g.loadMeta(); err != nil {
		return nil, err
	}
	g.lifecycle.done = make(chan struct{})
	g.lifecycle.ctx, g.lifecycle.cancel = context.WithCancel(context.Background())
	g.transport = newTransport(g)
	g.conf = g.timing.memberlistConfig(cfg.Name, newLogger(cfg.Logger))
	g.conf.Transport = g.transport
	d := delegate{g}
	g.conf.Delegate = d
	g.conf.Events = d
	g.conf.Alive = d
	g.conf.Ping = d
	if g.list, err = memberlist.Create(g.conf); err != nil {
		g.lifecycle.cancel()
		return nil, fmt.Errorf("peercache: gossip: %w", err)
	}
	// Memberlist has registered the local node, so it is now safe to deliver
	// packets.
	g.wg.Go(g.receiveLoop)
	g.wg.Go(g.notifyLoop)
	g.wg.Go(g.resendSuspicionsLoop)
	g.wg.Go(g.reconnectLoop)
	g.wg.Go(g.sweepLoop)
	return g, nil
}

// loadMeta calls Config.Meta, validates the result and stores it in g.meta.
func (g *Gossip) loadMeta() error {
	meta := bytes.Clone(g.cfg.Meta())
	if len(meta) > MaxMeta {
		return fmt.Errorf("%w: %d bytes", ErrMeta, len(meta))
	}
	if _, ok := g.cfg.ParseAddr(meta); !ok {
		return ErrMeta
	}
	g.meta.Store(&meta)
	return nil
}

// updateSuspicionMult adjusts memberlist's SuspicionMult to the current cluster
// size. It must be called with memberlist's lock held, because memberlist reads
// the field under that lock.
func (g *Gossip) updateSuspicionMult() {
	g.conf.SuspicionMult = g.timing.suspicionMult(g.table.countRecent(g.timing.dead))
}

// signalChange schedules a call to Config.OnChange without blocking.
func (g *Gossip) signalChange() {
	select {
	case g.changed <- struct{}{}:
	default:
	}
}

func (g *Gossip) notifyLoop() {
	for {
		select {
		case <-g.lifecycle.ctx.Done():
			return
		case <-g.changed:
			g.cfg.OnChange()
		}
	}
}

// Join performs a push/pull with the member at addr, so that the two members
// merge their member lists. The other members learn of the change through
// gossip. addr is a host:port, which the Link resolves.
//
// Join gives up when ctx is done or after a small multiple of Config.Timeout.
// The error may be the Link's error, the context's error or ErrClosed.
func (g *Gossip) Join(ctx context.Context, addr string) error {
	if _, _, err := net.SplitHostPort(addr); err != nil || strings.Contains(addr, "/") {
		return fmt.Errorf("peercache: gossip: join %q: not a host:port", addr)
	}
	return g.pushPull(ctx, Peer{Addr: addr})
}

// JoinPeer is like Join, but fails if a process other than to listens at its address.
func (g *Gossip) JoinPeer(ctx context.Context, to Peer) error { return g.pushPull(ctx, to) }

// pushPull exchanges the full membership state with a peer by calling
// memberlist's Join.
//
// Join takes no context, but it accepts "name/address" and passes the name to
// the transport. pushPull therefore passes a unique key as the name, and the
// transport uses that key to look up ctx and the real destination.
func (g *Gossip) pushPull(ctx context.Context, to Peer) error {
	if !g.ops.Enter() {
		return ErrClosed
	}
	defer g.ops.Leave()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(g.lifecycle.ctx, cancel)
	defer stop()
	if g.cfg.BeforePushPull != nil && to.Addr != "" {
		if err := g.cfg.BeforePushPull(ctx, to.Addr); err != nil {
			return err
		}
	}

	target := to.Addr
	if target == "" {
		target = to.Name
	}
	key := target + "#" + strconv.FormatUint(g.joinSeq.Add(1), 10)
	j := &join{ctx: ctx, to: to}
	t := g.transport
	t.mu.Lock()
	t.joins[key] = j
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		delete(t.joins, key)
		t.mu.Unlock()
	}()

	_, err := g.list.Join([]string{key + "/" + dummyAddr})
	switch {
	case err == nil:
		return nil
	case g.lifecycle.ctx.Err() != nil:
		return ErrClosed
	case ctx.Err() != nil:
		err = ctx.Err()
	case j.err != nil:
		err = j.err
	default:
		if first := errors.Unwrap(err); first != nil {
			err = first // Memberlist returns a list that contains a single error.
		}
	}
	return err
}

// Members returns the live members, sorted by name. The local member is
// included until it leaves.
func (g *Gossip) Members() []Member { return g.table.live() }

// HasAddr reports whether a live member has the given address.
func (g *Gossip) HasAddr(addr string) bool { return g.table.hasAddr(addr) }

// Update calls Config.Meta and broadcasts the new metadata, without waiting for
// other members to receive it. If the metadata is invalid, Update keeps the old
// metadata and returns ErrMeta. It does nothing after Leave and returns
// ErrClosed after Close.
func (g *Gossip) Update() error {
	if !g.ops.Enter() {
		return ErrClosed
	}
	defer g.ops.Leave()
	// Serialize the calls to UpdateNode, which reads the local node without a
	// lock. UpdateNode must also not run after Leave, because it panics once
	// memberlist has pruned the local node.
	g.updateSem <- struct{}{}
	defer func() { <-g.updateSem }()
	if g.left.Load() {
		return nil
	}
	if err := g.loadMeta(); err != nil {
		return err
	}
	// UpdateNode allocates an incarnation number before it takes memberlist's
	// lock. If memberlist refutes a suspicion between those two steps, the
	// refutation carries a higher number and the old metadata, and the update
	// is then discarded as stale. So check whether the update took effect, and
	// retry if it did not.
	for range 10 {
		// Do not wait for the broadcast. The only possible error is a timeout.
		_ = g.list.UpdateNode(time.Nanosecond)
		if g.table.hasMeta(g.cfg.Name, *g.meta.Load()) {
			break
		}
	}
	return nil
}

// Leave announces that this member is leaving the cluster. It returns when the
// announcement has been sent to every member, when memberlist stops
// retransmitting it, or after Config.Timeout. If ctx is done first, Leave
// returns the context's error.
//
// Afterwards the member is no longer in any member list, including its own, but
// it responds to probes until Close.
func (g *Gossip) Leave(ctx context.Context) error {
	if !g.ops.Enter() { // Memberlist's Leave panics after Shutdown.
		return ErrClosed
	}
	defer g.ops.Leave()
	g.updateSem <- struct{}{}
	g.left.Store(true)
	// Do not wait for the broadcast. The only possible error is a timeout.
	_ = g.list.Leave(time.Nanosecond)
	<-g.updateSem

	timeout := time.NewTimer(g.cfg.Timeout)
	defer timeout.Stop()
	tick := time.NewTicker(2 * g.timing.gossip)
	defer tick.Stop()
	for prevSent := 0; ; {
		sent, all := g.transport.leaveProgress(g.table.live())
		// If the announcement was not sent in the last two gossip rounds,
		// memberlist has stopped retransmitting it.
		if all || (sent > 0 && sent == prevSent) {
			return nil
		}
		prevSent = sent
		select {
		case <-tick.C:
		case <-timeout.C:
			return nil
		case <-ctx.Done():
			return fmt.Errorf("peercache: gossip: leave: %w", ctx.Err())
		case <-g.lifecycle.ctx.Done():
			return ErrClosed
		}
	}
}

// Stats counts the incoming traffic that has been discarded since Start.
type Stats struct {
	// Malformed is the number of packets and streams that failed validation.
	Malformed uint64
	// Dropped is the number of packets that were dropped because of overload.
	Dropped uint64
}

// Stats returns the current values of the counters.
func (g *Gossip) Stats() Stats { return Stats{g.drops.malformed.Load(), g.drops.overflow.Load()} }

// Packet delivers a packet that was received from a peer. It never blocks and
// does not retain b. The packet is dropped if it is too large or the queue is
// full. from.Name must have been authenticated by the connection's handshake.
func (g *Gossip) Packet(from Peer, b []byte) {
	if g.lifecycle.ctx.Err() != nil {
		return
	}
	if len(b) > MaxPacket {
		g.drops.malformed.Add(1)
		return
	}
	if len(g.inbox) < cap(g.inbox) { // Avoid copying a packet that would be dropped.
		select {
		case g.inbox <- packet{from, bytes.Clone(b), time.Now()}:
			return
		default:
		}
	}
	g.drops.overflow.Add(1)
}

// receiveLoop validates queued packets and passes them to memberlist, until
// Close.
func (g *Gossip) receiveLoop() {
	var refuted refutation
	for {
		select {
		case <-g.lifecycle.ctx.Done():
			return
		case p := <-g.inbox:
			relay := false
			downgraded := false
			resend := false
			if validatePacket(p.b, func(m message) {
				relay = relay || m.kind == kindIndirectPing
				downgraded = g.downgradeToSuspect(&m) || downgraded
				g.observe(m)
				g.observeRelayedAck(m)
				resend = (string(m.node) == g.cfg.Name && refuted.needsResend(m, p.at, g.timing)) || resend
			}) != nil {
				g.drops.malformed.Add(1)
				continue
			}
			if downgraded {
				updateChecksum(p.b)
			}
			if relay && g.transport.busy() {
				g.drops.overflow.Add(1)
				continue
			}
			g.recordSender(p.from)
			select {
			case <-g.lifecycle.ctx.Done():
				return
			case g.transport.packets <- &memberlist.Packet{
				Buf: p.b, From: p.from.logAddr(), Timestamp: p.at,
			}:
			}
			if resend {
				// Broadcast an alive message with a higher incarnation number.
				_ = g.Update()
			}
		}
	}
}

// recordSender records that a packet arrived from a peer. If the peer is not in
// the member list, a reconnect is scheduled.
//
// If the peer is suspected or considered dead, recordSender resends the suspect
// or dead message so that the peer can refute it. The peer may have missed the
// original broadcast. Memberlist itself repeats a suspect message only with its
// next probe of the peer, and never repeats a message to a dead member.
func (g *Gossip) recordSender(from Peer) {
	if !isValidName(from.Name) || from.Name == g.cfg.Name {
		return
	}
	lost, accusation := g.table.recordPacket(from.Name, from.Addr)
	if accusation != nil {
		g.send(from.Name, accusation) // The peer refutes the accusation by broadcast.
	}
	if lost {
		select {
		case g.lost <- from.Name:
		default:
		}
	}
}

// waitIfPaused blocks while this process is paused and reports whether it was
// paused. Memberlist's timers keep running during a simulated pause, but its
// probe and gossip goroutines block here, with no lock held, before they can
// suspect a member.
func (g *Gossip) waitIfPaused() bool {
	if !g.callbacks.Enter() {
		return false
	}
	defer g.callbacks.Leave()
	return !g.cfg.WaitRunning(g.lifecycle.ctx)
}

// send sends a packet to the named member. It does nothing once Close has been
// called.
func (g *Gossip) send(name string, b []byte) {
	g.waitIfPaused()
	if g.callbacks.Enter() {
		defer g.callbacks.Leave()
		_ = g.cfg.Link.Send(Peer{Name: name, Addr: g.table.addr(name)}, b)
	}
}

// Stream delivers a stream that a peer has opened. It never blocks, and it
// takes ownership of conn.
func (g *Gossip) Stream(conn net.Conn) {
	// Holding the ops gate keeps the stream from leaking: Close waits for the
	// gate before it drains the accepts channel.
	if !g.ops.Enter() {
		conn.Close()
		return
	}
	defer g.ops.Leave()
	if s, ok := g.transport.streams.add(g, conn, "accepted", true); ok {
		g.transport.accepts <- s // never blocks: the capacity is MaxStreams
	}
}

// Close stops gossiping without notifying other members. Call Leave first for a
// graceful exit. Close is idempotent, and every call blocks until shutdown is
// complete. At that point this package's goroutines have exited, no memberlist
// goroutine is blocked, and neither the callbacks nor the Link will be called
// again.
//
// Memberlist's Shutdown does not wait for its goroutines, so Close unblocks
// them in this order: goroutines that are opening, reading or writing a stream,
// goroutines that are waiting for an ack, and finally, through Shutdown,
// goroutines that are waiting on memberlist's tickers and channels. Suspicion
// timers may still fire afterwards, but they only modify state that is no
// longer read.
func (g *Gossip) Close() {
	if g.lifecycle.closing.CompareAndSwap(false, true) {
		g.shutdown()
	}
	<-g.lifecycle.done
}

func (g *Gossip) shutdown() {
	defer close(g.lifecycle.done)
	g.ops.Close()
	g.callbacks.Close()
	g.lifecycle.cancel()
	g.transport.streams.closeAll()
	g.ops.Wait(nil)
	g.wg.Wait()
	g.transport.releaseAckWaiters()
	_ = g.list.Shutdown() // The transport's Shutdown never returns an error.
	for {
		select {
		case s := <-g.transport.accepts:
			// Close the streams that memberlist never accepted.
			s.Close()
			continue
		default:
		}
		break
	}
	g.transport.streams.wait()
	g.callbacks.Wait(nil)
}
