package mux

import (
	"context"
	"fmt"
	"net"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// Conn carries calls in both directions over one net.Conn. Safe for concurrent
// use. It ends by Close, Abort, or when the net.Conn breaks, and then takes
// its goroutines with it.
type Conn struct {
	nc     net.Conn
	opts   Options
	ctx    context.Context // of all handlers; ends with the connection
	cancel context.CancelCauseFunc
	start  time.Time // what the times below are relative to

	wake   chan struct{} // tells an idle writer that there is something to write
	broken chan struct{} // closed once err is set
	wg     sync.WaitGroup

	traffic  traffic
	in       inbox // of the reading goroutine
	accounts accounts
	direct   *directWriter // nil: not possible; used by the goroutine that set outbox.idle to false

	// mu guards what follows. It is never held while anything blocks.
	mu        sync.Mutex
	err       error // why the connection ended
	out       outbox
	calls     callTable
	overdue   overdueTimer
	requests  requests
	goaway    goaway
	keepalive keepalive
}

// traffic is what goes over a connection, and when. Times are since Conn.start.
type traffic struct {
	lastRead   atomic.Int64 // when something was read last
	bytesIn    atomic.Int64
	bytesOut   atomic.Int64
	framesIn   atomic.Int64
	pongs      atomic.Int64 // frames that say that what this side sends arrives
	dropped    atomic.Int64 // packets
	writeStart atomic.Int64 // since when a Write has been under way; 0: none is
}

// bodies are what a connection holds of the budgets that it shares with others.
type accounts struct {
	received account // of Options.Received
	replies  account // of Options.Replies
}

// requests are those of the peer. Conn.mu guards them.
type requests struct {
	calls map[uint64]*inboundCall // by call id
	bytes int                     // of their bodies
}

// overdue is when calls may be overdue. Conn.mu guards it.
type overdueTimer struct {
	timer *time.Timer   // nil until the first call of Try
	at    time.Duration // when it fires, since Conn.start; 0: it does not
}

// goaway is how far the two sides are with ending the connection. Conn.mu guards it, but for changed.
type goaway struct {
	sent     bool          // this side takes no more requests
	acked    bool          // and the peer knows: none will follow
	received bool          // the peer takes no more requests
	changed  chan struct{} // tells Drain to look again
}

// New returns a Conn over nc, which it owns from now on, and starts its
// goroutines: a reader and a writer. nc is past its handshake and has no
// deadlines set.
func New(nc net.Conn, opts Options) *Conn {
	c := &Conn{
		nc:     nc,
		opts:   opts.withDefaults(),
		start:  time.Now(),
		wake:   make(chan struct{}, 1),
		broken: make(chan struct{}),
	}
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	c.requests.calls, c.goaway.changed = make(map[uint64]*inboundCall), make(chan struct{}, 1)
	c.out.batch = 1 // 0 is none
	c.direct = newDirectWriter(socketOf(nc))
	c.accounts.received = account{budget: c.opts.ReceiveBudget, stalledFor: c.stalledFor, abort: func() { c.Abort(ErrStalled) }, start: c.start}
	c.accounts.replies = account{budget: c.opts.ReplyBudget, stalledFor: c.writeBlockedFor, abort: func() { c.Abort(ErrSlow) }, start: c.start, shareDivisor: replyShareDivisor}
	c.in.frames = wire.NewFrameReader(c.source(), c.opts.MaxFrame)
	c.spawn(c.writeLoop)
	c.spawn(c.readLoop)
	return c
}

// spawn runs f in a goroutine that Close waits for.
func (c *Conn) spawn(f func()) {
	c.wg.Add(1)
	go func() {
		defer c.wg.Done()
		f()
	}()
}

// Abort breaks the connection for the given reason and fails all calls. It
// does not wait for goroutines. Nil stands for ErrClosed. Only the first
// reason counts.
func (c *Conn) Abort(err error) {
	if err == nil {
		err = ErrClosed
	}
	c.mu.Lock()
	if c.err != nil {
		c.mu.Unlock()
		return
	}
	if IsHangup(err) { // the last that is heard from there, whether a read or a write meets it
		c.traffic.lastRead.Store(int64(time.Since(c.start)))
	}
	c.err = err
	close(c.broken)
	for _, t := range []*time.Timer{c.overdue.timer, c.keepalive.timer, c.in.timer} {
		if t != nil {
			t.Stop()
		}
	}
	failed := c.calls.removeAll(&c.out)
	c.out.clear()
	c.releaseBudgetsLocked(failed)
	c.mu.Unlock()

	c.cancel(err)
	for _, cl := range failed {
		cl.err = &CallError{Sent: cl.sent, Err: err}
		cl.finish()
	}
	// TLS would say goodbye first, and wait for a peer that may not listen.
	if n, ok := c.nc.(interface{ NetConn() net.Conn }); ok {
		n.NetConn().Close()
	}
	c.nc.Close()
}

// giveUpLocked gives back the room of what will not be received or written any
// more.
func (c *Conn) releaseBudgetsLocked(failed []*call) {
	for _, cl := range failed {
		c.dropReplyLocked(cl)
	}
	for _, s := range c.requests.calls {
		if s.in != nil {
			c.abandonAssemblyLocked(s.in)
		}
	}
	c.accounts.received.adjust(-c.in.frameCharge)
	c.in.frameCharge = 0
	c.accounts.replies.adjust(-c.out.charged)
	c.out.queuedReplyBytes, c.out.writingReplyBytes, c.out.charged = 0, 0, 0
}

// Close breaks the connection with ErrClosed, ends the contexts of its handlers
// and waits for its goroutines, handlers included. It is idempotent and returns
// nil.
func (c *Conn) Close() error {
	c.Abort(ErrClosed)
	c.wg.Wait()
	return nil
}

// Done is closed when the connection has ended.
func (c *Conn) Done() <-chan struct{} { return c.broken }

// Ended reports whether the connection has ended. It takes no lock.
func (c *Conn) IsClosed() bool {
	select {
	case <-c.broken:
		return true
	default:
		return false
	}
}

// Err returns why the connection has ended, or nil.
func (c *Conn) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// Drain tells the peer to send no more requests and waits until those under way
// are answered and the answers written, or the connection or ctx ends: then it
// returns the error of that one. Calls of this side go on. It does not close
// the connection.
func (c *Conn) Drain(ctx context.Context) error {
	c.mu.Lock()
	if !c.goaway.sent && c.err == nil {
		c.goaway.sent = true
		c.out.appendFrame(&wire.Header{Kind: wire.KindGoaway}, nil, nil)
		c.wakeWriterLocked()
	}
	for {
		if c.err != nil {
			defer c.mu.Unlock()
			return c.err
		}
		if c.goaway.acked && len(c.requests.calls) == 0 && c.out.idle && c.out.empty() {
			c.mu.Unlock()
			c.wakeDrain() // another Drain may wait
			return nil
		}
		c.mu.Unlock()
		select {
		case <-c.goaway.changed:
		case <-c.broken:
		case <-ctx.Done():
			c.wakeDrain()
			return ctx.Err()
		}
		c.mu.Lock()
	}
}

// hush makes Drain look again.
func (c *Conn) wakeDrain() {
	select {
	case c.goaway.changed <- struct{}{}:
	default:
	}
}

// SinceHeard returns how long ago something came from the peer, or the connection
// began.
func (c *Conn) SinceLastRead() time.Duration {
	return time.Since(c.start) - time.Duration(c.traffic.lastRead.Load())
}

// LastHeard returns when something came from the peer, be it the end of the connection, or when the
// connection began.
func (c *Conn) LastRead() time.Time {
	return c.start.Add(time.Duration(c.traffic.lastRead.Load()))
}

// Stats are counters of a Conn's life, and what is under way.
type Stats struct {
	FramesIn, FramesOut int64
	BytesIn, BytesOut   int64
	PacketsDropped      int64 // by Send
	Calls               int   // ours, waiting for an answer
	Serving             int   // the peer's requests, being received or served
}

// Stats returns the counters. They are not of one instant.
func (c *Conn) Stats() Stats {
	s := Stats{
		FramesIn: c.traffic.framesIn.Load(), BytesIn: c.traffic.bytesIn.Load(), BytesOut: c.traffic.bytesOut.Load(),
		PacketsDropped: c.traffic.dropped.Load(),
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.FramesOut, s.Calls, s.Serving = c.out.frames, c.calls.used, len(c.requests.calls)
	return s
}

// Send sends a one-way datagram. It never blocks: false means that the packet
// was dropped, because too many wait, it is larger than MaxWhole, or the
// connection has ended. True promises nothing. The packet is copied.
func (c *Conn) Send(packet []byte) bool {
	h := wire.Header{Kind: wire.KindPacket}
	if c.opts.PacketDigest != nil {
		h.Fields.Digest = c.opts.PacketDigest()
	}
	c.mu.Lock()
	if c.err != nil || len(packet) > MaxFrameBody || c.out.packets >= c.opts.MaxPackets ||
		len(c.out.buf)+len(packet) > c.opts.MaxQueue {
		c.mu.Unlock()
		c.traffic.dropped.Add(1)
		return false
	}
	c.out.packets++
	c.out.appendFrame(&h, packet, nil)
	c.requirePingLocked()
	c.wakeWriterLocked()
	c.mu.Unlock()
	return true
}

// guard calls f, a function of the user's, and turns a panic or a Goexit into
// an error.
func (c *Conn) guard(f func()) (err error) {
	finished := false
	defer func() {
		if finished {
			return
		}
		v := recover()
		err = c.reportPanic(v)
	}()
	f()
	finished = true
	return nil
}

// panicked tells of a panic and makes an error of it.
func (c *Conn) reportPanic(v any) error {
	stack := debug.Stack()
	if c.opts.OnPanic != nil {
		func() {
			defer func() { _ = recover() }() // nothing is left to tell
			c.opts.OnPanic(v, stack)
		}()
	}
	return &panicError{v}
}

// panicError is what a panic in a function of the user's became.
type panicError struct{ value any }

func (e *panicError) Error() string {
	if e.value == nil {
		return "handler ended without an answer"
	}
	return truncateText(fmt.Sprintf("panic: %v", e.value))
}
