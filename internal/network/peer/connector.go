package peer

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	DialTimeout      = 2 * time.Second // TCP, TLS, upgrade and handshake together
	DialBackoff      = 50 * time.Millisecond
	maxBackoff       = 500 * time.Millisecond
	dialStallTimeout = 500 * time.Millisecond // an attempt that has met no answer is begun anew after that, when there is a reason
	maxQueuedBytes   = 32 << 10               // packets that wait for the connection that is being made
)

// A connector keeps one connection for one purpose to one peer. It is made
// when it is wanted and made again after it broke, with growing pauses while
// that fails. It may be used concurrently.
type connector struct {
	dial  func(ctx context.Context) (*mux.Conn, error) // takes a bounded time
	spawn func(func(ctx context.Context)) bool
	eager bool // make it again as soon as it broke: whether that is refused says whether the peer is there

	Live atomic.Pointer[mux.Conn] // the connection; nil: none; changed with mu held

	mu          sync.Mutex
	dialing     *dialAttempt // guarded by mu, like all below; the attempt under way; nil: none is
	progressAt  time.Time    // when the other end was last heard of in an attempt
	err         error        // why the last attempt failed; nil: it did not, or was given up
	attemptedAt time.Time    // when that attempt began
	connectedAt time.Time    // when there last came to be a connection
	failures    int          // in a row
	retryAt     time.Time    // no attempt before that
	queued      [][]byte     // packets for the connection that is being made
	queuedBytes int
	closed      bool
}

// A dialing is an attempt to connect. What it brings counts only while it is the
// one its connector has under way.
type dialAttempt struct {
	start  time.Time          // constant
	cancel context.CancelFunc // constant

	done chan struct{} // closed when the callers that wait for it need not any more
	conn *mux.Conn     // what came of it, for the callers that waited; written before ended is closed, like err
	err  error         // why it failed
}

// ErrDropped is what the callers that wait for a connection get when it is known that they have to
// ask in another way.
var ErrDialAborted = errors.New("the attempt to connect was given up")

// live returns the connection; nil: there is none that works.
//
//  1. A connection breaks, and with it a call. 2. The caller asks again before watch has had its
//     turn.
func (c *connector) live() *mux.Conn {
	if conn := c.Live.Load(); conn != nil && !conn.IsClosed() {
		return conn
	}
	return nil
}

// get returns the connection, making it if there is none. Callers that come
// while it is being made share the attempt, which their contexts do not end.
// During the pause after a failed attempt it fails at once with that error.
func (c *connector) get(ctx context.Context) (*mux.Conn, error) {
	for {
		if conn := c.live(); conn != nil {
			return conn, nil
		}
		c.mu.Lock()
		if conn := c.live(); conn != nil {
			c.mu.Unlock()
			return conn, nil
		}
		if err := c.startLocked(); err != nil {
			c.mu.Unlock()
			return nil, err
		}
		d := c.dialing
		c.mu.Unlock()
		select {
		case <-d.done:
			if d.err != nil || d.conn != nil {
				return d.conn, d.err // one that has ended again already, too: its caller knows whether to try once more
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// want begins to make the connection if there is none, and reports whether
// there is one.
func (c *connector) connectAsync() bool {
	if c.live() != nil {
		return true
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.live() != nil {
		return true
	}
	c.startLocked()
	return false
}

// send sends a packet, or keeps it for the connection that is being made. It
// never blocks: what does not fit is dropped. An error says that the last
// attempt to connect failed and none is due.
func (c *connector) send(packet []byte) error {
	c.mu.Lock()
	if conn := c.live(); conn != nil {
		c.mu.Unlock()
		conn.Send(packet)
		return nil
	}
	defer c.mu.Unlock()
	if err := c.startLocked(); err != nil {
		return err
	}
	if c.queuedBytes += len(packet); c.queuedBytes <= maxQueuedBytes {
		c.queued = append(c.queued, packet)
	}
	return nil
}

// startLocked begins an attempt unless one is under way or not due yet.
func (c *connector) startLocked() error {
	switch {
	case c.closed:
		return protocol.ErrClosed
	case c.dialing != nil:
		return nil
	case c.err != nil && time.Now().Before(c.retryAt):
		return c.err
	}
	dialCtx, cancel := context.WithCancel(context.Background())
	d := &dialAttempt{start: time.Now(), cancel: cancel, done: make(chan struct{})}
	if !c.spawn(func(ctx context.Context) {
		stop := context.AfterFunc(ctx, cancel)
		defer stop()
		defer cancel()
		c.attempt(dialCtx, d)
	}) {
		cancel()
		return protocol.ErrClosed
	}
	c.dialing = d
	return nil
}

// giveUpLocked ends the attempt under way. It is no failure of the other end. The callers that wait
// for it get err; nil: they wait for the attempt that is begun next.
func (c *connector) abortDialLocked(err error) {
	d := c.dialing
	c.dialing = nil
	d.cancel()
	d.err = err
	close(d.done)
}

func (c *connector) attempt(ctx context.Context, d *dialAttempt) {
	conn, err := c.dial(context.WithValue(ctx, connectorKey{}, c))

	c.mu.Lock()
	if c.dialing != d {
		c.mu.Unlock()
		if conn != nil {
			conn.Close()
		}
		return
	}
	c.dialing = nil
	if err == nil {
		c.progressAt = time.Now()
		c.connectedAt = c.progressAt
	}
	d.err = err
	defer close(d.done)
	queued := c.queued
	c.queued, c.queuedBytes = nil, 0
	c.err, c.attemptedAt = err, d.start
	if err != nil {
		c.failures++
		c.retryAt = time.Now().Add(task.Jitter(min(DialBackoff<<min(c.failures-1, 8), maxBackoff)))
		c.mu.Unlock()
		return
	}
	c.failures = 0
	c.Live.Store(conn)
	d.conn = conn
	c.mu.Unlock()
	for _, packet := range queued {
		conn.Send(packet)
	}
	if !c.spawn(func(context.Context) { c.watch(conn) }) {
		conn.Close()
	}
}

// stepKey is the key under which the context of an attempt to connect holds the
// connector that makes it.
type connectorKey struct{}

// stepped notes that the other end has answered in an attempt to connect.
func noteDialProgress(ctx context.Context) {
	if c, ok := ctx.Value(connectorKey{}).(*connector); ok {
		c.mu.Lock()
		c.progressAt = time.Now()
		c.mu.Unlock()
	}
}

// sinceStep returns how long ago the other end last gave a sign.
func (c *connector) sinceProgress() time.Duration { return time.Since(c.lastProgress()) }

// lastStep returns when the other end last gave a sign while the connection was
// made, which takes several round trips.
func (c *connector) lastProgress() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.progressAt
}

// lastMade returns when there last came to be a connection.
func (c *connector) lastConnected() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.connectedAt
}

// watch waits until the connection broke and makes room for the next.
func (c *connector) watch(conn *mux.Conn) {
	<-conn.Done()
	c.mu.Lock()
	if c.Live.CompareAndSwap(conn, nil) {
		if c.eager {
			c.startLocked()
		}
	}
	c.mu.Unlock()
	conn.Close()
}

// again is called when the other end has been reached in another way: what kept
// the last attempts from it is over. The pause after them ends, and an attempt
// that seems to hang is begun anew.
func (c *connector) retryNow() {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.live() != nil:
	case c.dialing == nil:
		c.failures, c.retryAt = 0, time.Time{}
		if c.eager && c.err != nil {
			c.startLocked()
		}
	case time.Since(c.dialing.start) > dialStallTimeout && c.progressAt.Before(c.dialing.start):
		c.abortDialLocked(nil)
		c.startLocked()
	}
}

// refuses reports whether the other end refuses connections, by an attempt that began at a moment or
// later: what an older one met says nothing of the time since.
func (c *connector) refusedSince(ctx context.Context, since time.Time) bool {
	for {
		c.resetBackoff(since)
		_, err := c.get(ctx)
		if !IsGone(err) || !c.resetBackoff(since) {
			return IsGone(err)
		}
	}
}

// renew ends the pause after an attempt that failed and began before a moment, and reports whether it did.
func (c *connector) resetBackoff(since time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil || !c.attemptedAt.Before(since) {
		return false
	}
	c.retryAt = time.Time{}
	return true
}

// drop breaks the connection, or gives up the attempt to make it and tells the callers that wait
// for it. The next get makes a new one at once.
func (c *connector) drop() {
	c.mu.Lock()
	conn := c.Live.Swap(nil)
	c.err = nil
	c.queued, c.queuedBytes = nil, 0
	if c.dialing != nil {
		c.abortDialLocked(ErrDialAborted)
	}
	c.mu.Unlock()
	if conn != nil {
		conn.Abort(mux.ErrClosed)
	}
}

// close ends the connector for good.
func (c *connector) close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.drop()
}

// state returns the live connection, or why there is none.
func (c *connector) state() (*mux.Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.live(), c.err
}

// failing reports whether the last attempt to connect failed. It begins
// another in the background when one is due.
func (c *connector) failing() bool {
	if c.live() != nil {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.live() != nil || c.err == nil {
		return false
	}
	c.startLocked()
	return true
}
