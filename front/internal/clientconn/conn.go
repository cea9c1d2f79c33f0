package clientconn

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"sync/atomic"
	"time"
)

const (
	// initialBufferSize is the initial size of a connection's read buffer.
	initialBufferSize = 4 << 10
	// MaxSmallBuffer is the size limit for small buffers, in bytes. A small
	// buffer is kept between requests and does not count against the server's
	// buffer budget.
	MaxSmallBuffer = 64 << 10
	// budgetTimeout is how long a large request or reply waits for space in the
	// server's buffer budget.
	budgetTimeout = 5 * time.Second
)

// A Conn is a client connection. It is served by a single goroutine. Other
// goroutines may use only ID, Counters, State, IdleSeconds, MarkActive,
// BeginRequest and the addresses of Net.
type Conn struct {
	Net      net.Conn
	Manager  *Manager
	ID       int64
	Counters Counters
	// Authenticated is set if the client has sent the password or no password
	// is required.
	Authenticated bool
	// Words holds the command name and arguments of the current request. It is
	// reused between requests to avoid allocations.
	Words [][]byte

	// raw is the connection underneath any TLS layer. Unlike closing a TLS
	// connection, closing raw never blocks.
	raw net.Conn

	in       []byte // read buffer
	from, to int    // in[from:to] has been read but not yet consumed
	replyWriter
	pipeline pipeline
	reserved int64 // bytes of the buffer budget used by the current request
	retained int64 // bytes kept between requests; see Retain

	opened       int64 // time at which the client connected, in clock ticks
	state        atomic.Int32
	trusted      atomic.Bool  // whether the client has ever authenticated
	established  atomic.Bool  // whether an authenticated request has finished
	lastActive   atomic.Int64 // time of the last read or write, in clock ticks
	requestStart atomic.Int64 // start of the partly read request, in clock ticks
}

// A State is the current activity of a connection.
type State int32

// The states of a connection.
const (
	StateIdle    State = iota // waiting for the next request
	StateReading              // waiting for the rest of a request
	StateWorking              // executing a request
	StateWriting              // waiting for the client to read a reply
)

// State returns the current state of the connection.
func (c *Conn) State() State { return State(c.state.Load()) }

// SetState records the state of the connection, which selects its timeout.
func (c *Conn) SetState(state State) { c.state.Store(int32(state)) }

// BeginRequest moves an idle connection to StateReading. It is for protocols that
// do not read with Fill.
func (c *Conn) BeginRequest() {
	if c.State() == StateIdle {
		c.requestStart.Store(c.Manager.Now())
		c.state.CompareAndSwap(int32(StateIdle), int32(StateReading))
	}
}

// Trust records that the client has authenticated or needs no password.
// FinishRequest calls it if c.Authenticated is set.
func (c *Conn) Trust() { c.trusted.Store(true) }

// IdleSeconds returns the time since the last read or write.
func (c *Conn) IdleSeconds() int64 { return c.Manager.Now() - c.lastActive.Load() }

// Errors that end a connection.
var (
	// ErrQuit closes the connection after the pending replies have been sent.
	ErrQuit = errors.New("front: client quit")

	ErrClosing       = errors.New("front: server is shutting down")
	ErrNoBufferSpace = errors.New("front: not enough buffer space")
	ErrLineTooLong   = errors.New("front: request line too long")
)

// Handshake performs the TLS handshake, if the connection uses TLS, and reports
// whether the connection is usable.
func (c *Conn) Handshake() bool {
	secure, ok := c.Net.(*tls.Conn)
	if !ok {
		return true
	}
	ctx, cancel := context.WithTimeout(c.Manager.Ctx, HandshakeTimeout)
	defer cancel()
	if err := secure.HandshakeContext(ctx); err != nil {
		c.Manager.Log.Debug("front: TLS handshake failed", "client", c.Net.RemoteAddr(), "err", err)
		return false
	}
	return true
}

// Buffered returns the input that has been read but not yet consumed.
func (c *Conn) Buffered() []byte { return c.in[c.from:c.to] }

// Consume drops the first n bytes of the buffered input.
func (c *Conn) Consume(n int) { c.from += n }

// Fill executes queued requests, flushes pending replies and then reads more input
// into the buffer, growing the buffer if necessary. While the read blocks, the
// connection's state is set to the state argument. Slices previously returned
// by c.Buffered become invalid.
func (c *Conn) Fill(state State) error {
	c.RunQueued()
	if err := c.Flush(); err != nil {
		return err
	}
	if c.from == c.to {
		c.from = 0
		c.to = 0
	}
	switch {
	case c.in == nil:
		c.in = make([]byte, initialBufferSize)
	case c.to == len(c.in) && c.from > 0:
		c.to = copy(c.in, c.in[c.from:c.to])
		c.from = 0
	case c.to == len(c.in):
		if err := c.Reserve(2 * len(c.in)); err != nil {
			return err
		}
		larger := make([]byte, 2*len(c.in))
		copy(larger, c.in)
		c.in = larger
	}
	if state == StateIdle {
		c.requestStart.Store(0)
	} else {
		c.requestStart.CompareAndSwap(0, c.Manager.now.Load())
	}
	c.SetState(state)
	if state == StateIdle && c.Manager.closing.Load() {
		return ErrClosing
	}
	n, err := c.Net.Read(c.in[c.to:])
	if n == 0 && state == StateReading && errors.Is(err, os.ErrDeadlineExceeded) {
		// Manager.Drain set a read deadline because this connection was idle, but
		// a request has started since then. Clear the deadline so that the
		// request can finish.
		c.Net.SetReadDeadline(time.Time{})
		n, err = c.Net.Read(c.in[c.to:])
	}
	c.MarkActive()
	c.to += n
	c.Counters[BytesRead].Add(int64(n))
	if n > 0 {
		c.SetState(StateWorking)
		return nil
	}
	return err
}

// MarkActive records that the connection has made progress, which restarts its
// idle and stall timeouts.
func (c *Conn) MarkActive() { c.lastActive.Store(c.Manager.now.Load()) }

// FindLine reads input until c.Buffered() contains a complete line at the given
// starting offset. It returns the offset of the end of the line, excluding the
// terminator, and the offset of the next line. It returns ErrLineTooLong if
// more than limit bytes are buffered without a terminator or, before
// authentication, if a complete line exceeds the limit.
func (c *Conn) FindLine(from, limit int, state State) (end, next int, err error) {
	for scanned := from; ; {
		b := c.Buffered()
		if i := bytes.IndexByte(b[scanned:], '\n'); i >= 0 {
			end = scanned + i
			next = end + 1
			if end > from && b[end-1] == '\r' {
				end--
			}
			if !c.Authenticated && end-from > limit {
				return 0, 0, ErrLineTooLong
			}
			return end, next, nil
		}
		scanned = len(b)
		if scanned-from > limit {
			return 0, 0, ErrLineTooLong
		}
		if err := c.Fill(state); err != nil {
			return 0, 0, err
		}
		state = StateReading
	}
}

// FillAtLeast reads from the connection until at least n bytes are buffered.
func (c *Conn) FillAtLeast(n int) error {
	for c.to-c.from < n {
		if err := c.Fill(StateReading); err != nil {
			return err
		}
	}
	return nil
}

// Discard removes n bytes of input that start at the given offset in the buffered
// input. It reads from the connection if necessary, without growing the buffer to
// n bytes.
func (c *Conn) Discard(offset, n int) error {
	for {
		b := c.Buffered()
		drop := min(n, len(b)-offset)
		if offset == 0 {
			c.from += drop
		} else {
			copy(b[offset:], b[offset+drop:])
			c.to -= drop
		}
		n -= drop
		if n == 0 {
			return nil
		}
		if err := c.Fill(StateReading); err != nil {
			return err
		}
	}
}

// FinishRequest is called after each request. It releases large buffers and
// starts sending the pending replies if they exceed flushThreshold.
func (c *Conn) FinishRequest() error {
	if c.requestStart.Load() != 0 {
		c.requestStart.Store(0)
	}
	if c.Authenticated && !c.established.Load() {
		c.established.Store(true)
		c.Trust()
	}
	c.finishReply()
	if len(c.in) > MaxSmallBuffer && c.to-c.from <= MaxSmallBuffer {
		// Queued writes and c.Words would keep the large buffer alive.
		c.RunQueued()
		c.Words = nil
		c.in = append(make([]byte, 0, max(c.to-c.from, initialBufferSize)), c.Buffered()...)
		c.from = 0
		c.to = len(c.in)
		c.in = c.in[:cap(c.in)]
	}
	if cap(c.Words) > MaxSmallBuffer/24 {
		c.Words = nil
	}
	if len(c.in) <= MaxSmallBuffer {
		c.Release()
	}
	return c.failed
}

// Reserve grows the connection's reservation in the server's buffer budget to
// size bytes. Small buffers need no reservation. It returns ErrNoBufferSpace if
// the space does not become available within budgetTimeout.
func (c *Conn) Reserve(size int) error {
	want := int64(size) - c.reserved
	if size <= MaxSmallBuffer || want <= 0 {
		return nil
	}
	if err := c.Manager.acquire(want); err != nil {
		return err
	}
	c.reserved += want
	return nil
}

// Release returns the reservations for the current request and its reply to the
// server's buffer budget.
func (c *Conn) Release() {
	c.releaseReply()
	if c.reserved > 0 {
		c.Manager.budget.Release(c.reserved)
		c.reserved = 0
	}
}

// Retain accounts for n bytes that the connection keeps between requests, such as
// the commands of a transaction. It reports false if the buffer budget is
// exhausted or the connection would keep more than a quarter of it.
func (c *Conn) Retain(n int) bool {
	total := c.retained + int64(n)
	charge := max(total, MaxSmallBuffer) - max(c.retained, MaxSmallBuffer)
	if total > c.Manager.BufferBudget()/4 || (charge > 0 && !c.Manager.budget.TryAcquire(charge)) {
		return false
	}
	c.retained = total
	return true
}

// ReleaseRetained undoes all calls of Retain.
func (c *Conn) ReleaseRetained() {
	if c.retained > MaxSmallBuffer {
		c.Manager.budget.Release(c.retained - MaxSmallBuffer)
	}
	c.retained = 0
}

// Close closes the connection and removes it from its manager.
func (c *Conn) Close() {
	c.Net.Close()
	c.stopWriter()
	c.Release()
	c.ReleaseRetained()
	c.Manager.remove(c)
}

// WarnOnce logs a warning about the client, unless the same message has been
// logged for any connection of the manager. The manager remembers every message, so
// a message must not contain client input.
func (c *Conn) WarnOnce(message string) {
	if _, logged := c.Manager.warned.LoadOrStore(message, true); !logged {
		c.Manager.Log.Warn("front: "+message, "client", c.Net.RemoteAddr())
	}
}

// IsHTTPRequestLine reports whether line ends with an HTTP version, as the
// first line of an HTTP request does.
func IsHTTPRequestLine(line []byte) bool {
	_, version, found := bytes.CutLast(line, []byte(" "))
	return found && bytes.HasPrefix(version, []byte("HTTP/"))
}
