package front

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"runtime/debug"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// initialBufferSize is the initial size of a connection's read buffer.
	initialBufferSize = 4 << 10
	// maxSmallBuffer is the size limit for small buffers, in bytes. A small
	// buffer is kept between requests and does not count against the server's
	// buffer budget.
	maxSmallBuffer = 64 << 10
	// budgetTimeout is how long a large request or reply waits for space in the
	// server's buffer budget.
	budgetTimeout = 5 * time.Second
)

// A conn is a client connection. It is served by a single goroutine.
type conn struct {
	net net.Conn
	// raw is the connection underneath any TLS layer. Unlike closing a TLS
	// connection, closing raw never blocks.
	raw    net.Conn
	server *Server
	id     int64

	in       []byte // read buffer
	from, to int    // in[from:to] has been read but not yet consumed
	replyWriter
	reserved int64 // bytes reserved from the server's buffer budget

	state        connState
	lastActive   atomic.Int64 // time of the last read or write, in clock ticks
	requestStart atomic.Int64 // start of the partly read request, in clock ticks
	counters     counters

	// authenticated is set if the client has sent the password or no password
	// is required.
	authenticated bool
	resp3         bool // whether the client has switched to RESP3
	pipeline      pipelineState
	setQueue      setQueue
	name          string
	// words holds the command name and arguments of the current request. Like
	// spans, it is reused between requests to avoid allocations.
	words   [][]byte
	spans   []span
	wordBuf []byte // backing array for the copies made by copyWords
}

// A connState describes what a connection is currently waiting for. It is
// accessed atomically.
type connState int32

const (
	stateIdle    connState = iota // waiting for the next request
	stateReading                  // waiting for the rest of a request
	stateWorking                  // executing a request
	stateWriting                  // waiting for the client to read a reply
)

func (s *connState) is(other connState) bool { return atomic.LoadInt32((*int32)(s)) == int32(other) }
func (s *connState) set(other connState)     { atomic.StoreInt32((*int32)(s), int32(other)) }

var (
	errClosing       = errors.New("front: server is shutting down")
	errNoBufferSpace = errors.New("front: timed out waiting for buffer space")
	errLineTooLong   = errors.New("front: request line too long")
)

// serve detects the client's protocol and handles requests until the client
// disconnects or the server shuts down. HTTP connections are handed off to the
// HTTP server.
func (c *conn) serve() {
	handedOff := false
	defer func() {
		if p := recover(); p != nil {
			c.server.log().Error("front: panic while serving request",
				"client", c.net.RemoteAddr(), "panic", p, "stack", string(debug.Stack()))
		}
		if handedOff {
			return
		}
		c.net.Close()
		c.stopWriter()
		c.release()
		c.server.removeConn(c)
	}()
	if !c.handshake() {
		return
	}
	c.authenticated = c.server.Password == ""
	protocols, err := c.detect()
	if err != nil {
		return
	}
	switch protocols {
	case HTTP:
		handedOff = c.server.state.http.handOff(c)
		return
	case RESP:
		err = c.serveRESP()
	default:
		err = c.serveMemcached()
	}
	if err == nil {
		c.flush()
	}
}

// handshake performs the TLS handshake, if the connection uses TLS, and reports
// whether the connection is usable.
func (c *conn) handshake() bool {
	secure, ok := c.net.(*tls.Conn)
	if !ok {
		return true
	}
	ctx, cancel := context.WithTimeout(c.server.state.ctx, handshakeTimeout)
	defer cancel()
	if err := secure.HandshakeContext(ctx); err != nil {
		c.server.log().Debug("front: TLS handshake failed", "client", c.net.RemoteAddr(), "err", err)
		return false
	}
	return true
}

// buffered returns the input that has been read but not yet consumed.
func (c *conn) buffered() []byte { return c.in[c.from:c.to] }

// fill executes queued writes, flushes pending replies and then reads more input
// into the buffer, growing the buffer if necessary. While the read blocks, the
// connection's state is set to the state argument. Slices previously returned
// by c.buffered become invalid.
func (c *conn) fill(state connState) error {
	c.runQueuedSets()
	if err := c.flush(); err != nil {
		return err
	}
	if c.from == c.to {
		c.from, c.to = 0, 0
	}
	switch {
	case c.in == nil:
		c.in = make([]byte, initialBufferSize)
	case c.to == len(c.in) && c.from > 0:
		c.to = copy(c.in, c.in[c.from:c.to])
		c.from = 0
	case c.to == len(c.in):
		if err := c.reserve(2 * len(c.in)); err != nil {
			return err
		}
		larger := make([]byte, 2*len(c.in))
		copy(larger, c.in)
		c.in = larger
	}
	if state == stateIdle {
		c.requestStart.Store(0)
	} else {
		c.requestStart.CompareAndSwap(0, c.server.state.now.Load())
	}
	c.state.set(state)
	if state == stateIdle && c.server.state.closing.Load() {
		return errClosing
	}
	n, err := c.net.Read(c.in[c.to:])
	if n == 0 && state == stateReading && errors.Is(err, os.ErrDeadlineExceeded) {
		// Shutdown set a read deadline because this connection was idle, but a
		// request has started since then. Clear the deadline so that the
		// request can finish.
		c.net.SetReadDeadline(time.Time{})
		n, err = c.net.Read(c.in[c.to:])
	}
	c.markActive()
	c.to += n
	c.counters[bytesRead].Add(int64(n))
	if n > 0 {
		c.state.set(stateWorking)
		return nil
	}
	return err
}

// markActive records that the connection has made progress, which restarts its
// idle and stall timeouts.
func (c *conn) markActive() { c.lastActive.Store(c.server.state.now.Load()) }

// findLine reads input until c.buffered() contains a complete line at the given
// starting offset. It returns the offset of the end of the line, excluding the
// terminator, and the offset of the next line. It returns errLineTooLong if
// more than limit bytes are buffered without a terminator.
func (c *conn) findLine(from, limit int, state connState) (end, next int, err error) {
	for scanned := from; ; {
		b := c.buffered()
		if i := bytes.IndexByte(b[scanned:], '\n'); i >= 0 {
			end = scanned + i
			next = end + 1
			if end > from && b[end-1] == '\r' {
				end--
			}
			return end, next, nil
		}
		if scanned = len(b); scanned-from > limit {
			return 0, 0, errLineTooLong
		}
		if err := c.fill(state); err != nil {
			return 0, 0, err
		}
		state = stateReading
	}
}

// fillAtLeast reads from the connection until at least n bytes are buffered.
func (c *conn) fillAtLeast(n int) error {
	for c.to-c.from < n {
		if err := c.fill(stateReading); err != nil {
			return err
		}
	}
	return nil
}

// discard drops the next n bytes of input, reading from the connection if
// necessary.
func (c *conn) discard(n int) error {
	for {
		drop := min(n, c.to-c.from)
		c.from += drop
		if n -= drop; n == 0 {
			return nil
		}
		if err := c.fill(stateReading); err != nil {
			return err
		}
	}
}

// finishRequest is called after each request. It releases large buffers and
// starts sending the pending replies if they exceed flushThreshold.
func (c *conn) finishRequest() error {
	if len(c.in) > maxSmallBuffer && c.to-c.from <= maxSmallBuffer {
		c.in = append(make([]byte, 0, max(c.to-c.from, initialBufferSize)), c.buffered()...)
		c.from, c.to = 0, len(c.in)
		c.in = c.in[:cap(c.in)]
	}
	if cap(c.words) > maxSmallBuffer/24 {
		c.words = nil
	}
	if len(c.in) <= maxSmallBuffer {
		c.release()
	}
	if len(c.out) > flushThreshold {
		return c.flushAsync()
	}
	return nil
}

// reserve grows the connection's reservation in the server's buffer budget to
// size bytes. Small buffers need no reservation. It returns errNoBufferSpace if
// the space does not become available within budgetTimeout.
func (c *conn) reserve(size int) error {
	want := int64(size) - c.reserved
	if size <= maxSmallBuffer || want <= 0 {
		return nil
	}
	budget := c.server.state.budget
	if !budget.TryAcquire(want) {
		ctx, cancel := context.WithTimeout(c.server.state.ctx, budgetTimeout)
		defer cancel()
		if budget.Acquire(ctx, want) != nil {
			return errNoBufferSpace
		}
	}
	c.reserved += want
	return nil
}

// release returns the connection's reservation to the server's buffer budget.
func (c *conn) release() {
	if c.reserved > 0 {
		c.server.state.budget.Release(c.reserved)
		c.reserved = 0
	}
}

// bufferBudget returns the total number of bytes that all large requests and
// replies may occupy, given the maximum value size.
func bufferBudget(maxValue int) int64 { return max(256<<20, 8*int64(maxValue)) }

// isResourceExhausted reports whether an Accept error means that the system has
// run out of file descriptors or memory.
func isResourceExhausted(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) ||
		errors.Is(err, syscall.ENOBUFS) || errors.Is(err, syscall.ENOMEM)
}
