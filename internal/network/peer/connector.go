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
	// DialTimeout bounds a connection attempt, including TCP, TLS, the HTTP
	// upgrade and the handshake.
	DialTimeout = 2 * time.Second
	// DialBackoff is the delay after a failed dial. It doubles with each
	// consecutive failure, up to maxBackoff.
	DialBackoff = 50 * time.Millisecond
	maxBackoff  = 500 * time.Millisecond
	// dialStallTimeout is how long a dial may go without a response before
	// retryNow restarts it.
	dialStallTimeout = 500 * time.Millisecond
	// maxQueuedBytes limits the packets that are queued during a dial.
	maxQueuedBytes = 32 << 10
)

// A connector maintains a single connection to a peer for one purpose. It dials
// on demand, redials after the connection breaks, and backs off exponentially
// while dials fail. It is safe for concurrent use.
type connector struct {
	// dial opens a new connection. It must enforce its own timeout, and arrange
	// for the connection to call reap when it closes.
	dial  func(ctx context.Context) (*mux.Conn, error)
	spawn func(func(ctx context.Context)) bool
	// failures counts failed dials, unless it is nil. It is incremented with mu held.
	failures *atomic.Uint64
	// eager makes the connector redial as soon as the connection breaks. A
	// refused redial quickly reveals that the peer's process has exited.
	eager bool
	// idleTimeout is how long the connection may be unused before it is closed.
	// If it is zero, the connection stays open.
	idleTimeout time.Duration

	// Live is the current connection, or nil. Writes require mu.
	Live atomic.Pointer[mux.Conn]
	// dialed reports whether a dial has ever been started.
	dialed atomic.Bool

	// mu guards the fields below.
	mu          sync.Mutex
	dialing     *dialAttempt // dial in progress, or nil
	progressAt  time.Time    // when the peer last responded during a dial
	err         error        // last dial's error; nil if it succeeded or was aborted
	attemptedAt time.Time    // start time of the last completed dial
	connectedAt time.Time    // time of the last successful dial
	backoff     task.Backoff // delays after consecutive failed dials
	retryAt     time.Time    // end of the current backoff
	queued      [][]byte     // packets to send when the dial completes
	queuedBytes int
	usedAt      time.Time   // time of the last acquire; set only with an idleTimeout
	idleTimer   *time.Timer // runs closeIfIdle for the current connection, or nil
	closed      bool
}

// A dialAttempt is a single attempt to connect. Its result is discarded if it
// is no longer the connector's current attempt.
type dialAttempt struct {
	start  time.Time          // immutable
	cancel context.CancelFunc // immutable
	// handshakeAt is when the peer last sent a handshake message, or zero. It is
	// guarded by connector.mu.
	handshakeAt time.Time

	done chan struct{} // closed when the dial completes or is aborted
	conn *mux.Conn     // new connection, set before done is closed
	err  error         // dial error, set before done is closed
}

// ErrDialAborted is returned to callers that are waiting for a dial when the
// dial is aborted, for example because requests now go through a relay.
var ErrDialAborted = errors.New("dial aborted")

// live returns the current connection, or nil if there is none or it has
// failed. It asks the connection whether it is closed, instead of relying on
// the Live field alone, to prevent this race:
//
//  1. The connection breaks, and a call on it fails.
//  2. The caller retries before reap has cleared Live, and gets
//     the same broken connection.
func (c *connector) live() *mux.Conn {
	if conn := c.Live.Load(); conn != nil && !conn.IsClosed() {
		return conn
	}
	return nil
}

// acquire is like live, but is for callers that are about to use the
// connection. It restarts the idle timeout, so that the connection is not
// closed as idle before the caller has used it.
func (c *connector) acquire() *mux.Conn {
	if c.idleTimeout > 0 {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.usedAt = time.Now()
	}
	return c.live()
}

// get returns the connection, dialing if necessary. Concurrent callers share a
// single dial, which is not canceled by their contexts. During the backoff
// after a failed dial, get immediately returns that dial's error.
func (c *connector) get(ctx context.Context) (*mux.Conn, error) {
	for {
		if conn := c.acquire(); conn != nil {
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
				// Return the connection even if it has already closed. The caller
				// decides whether to retry.
				return d.conn, d.err
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// connectAsync reports whether the connector has a live connection. If not, it
// starts a dial in the background.
func (c *connector) connectAsync() bool {
	if c.acquire() != nil {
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

// send sends packet, or queues it until the current dial completes. It never
// blocks and drops the packet if the queue is full. It returns an error if the
// connector is closed or is backing off after a failed dial.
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
	c.queuedBytes += len(packet)
	if c.queuedBytes <= maxQueuedBytes {
		c.queued = append(c.queued, packet)
	}
	return nil
}

// startLocked starts a dial unless one is already in progress. During a backoff
// it returns the last dial error instead. c.mu must be held.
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
	c.dialed.Store(true)
	return nil
}

// abortDialLocked cancels the current dial without counting it as a failure.
// Callers that are waiting for the dial receive err. If err is nil, they wait
// for the next dial instead. c.mu must be held.
func (c *connector) abortDialLocked(err error) {
	d := c.dialing
	c.dialing = nil
	d.cancel()
	d.err = err
	close(d.done)
}

// attempt performs the dial d and publishes its result.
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
	c.queued = nil
	c.queuedBytes = 0
	c.err = err
	c.attemptedAt = d.start
	if err != nil {
		if c.failures != nil {
			c.failures.Add(1)
		}
		c.backoff.Min = DialBackoff
		c.backoff.Max = maxBackoff
		c.retryAt = time.Now().Add(task.Jitter(c.backoff.Next()))
		c.mu.Unlock()
		return
	}
	c.backoff.Reset()
	c.detachLocked() // The previous connection may not have been reaped yet.
	c.Live.Store(conn)
	d.conn = conn
	if c.idleTimeout > 0 {
		c.idleTimer = time.AfterFunc(c.idleTimeout, func() { c.closeIfIdle(conn) })
	}
	c.mu.Unlock()
	for _, packet := range queued {
		conn.Send(packet)
	}
	c.reap() // The connection may have closed before it was stored in Live.
}

// connectorKey is the context key for the connector that started a dial.
type connectorKey struct{}

// noteDialProgress records that the peer has responded to a step of the dial
// that ctx belongs to.
func noteDialProgress(ctx context.Context) {
	if c, ok := ctx.Value(connectorKey{}).(*connector); ok {
		c.mu.Lock()
		c.progressAt = time.Now()
		c.mu.Unlock()
	}
}

// noteHandshakeProgress is like noteDialProgress, for a handshake message. Unlike
// the earlier steps of a dial, such a message shows that a process is running.
func noteHandshakeProgress(ctx context.Context) {
	if c, ok := ctx.Value(connectorKey{}).(*connector); ok {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.progressAt = time.Now()
		if c.dialing != nil {
			c.dialing.handshakeAt = c.progressAt
		}
	}
}

// lastHandshake returns when the peer last sent a message in a handshake that has
// succeeded or is still in progress.
func (c *connector) lastHandshake() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.dialing != nil && !c.dialing.handshakeAt.IsZero() {
		return c.dialing.handshakeAt
	}
	return c.connectedAt
}

// lastHeard returns when data last arrived on the connection. Without a connection,
// it returns when the peer last responded to a step of a dial.
func (c *connector) lastHeard() time.Time {
	if conn := c.Live.Load(); conn != nil {
		return conn.LastRead()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.progressAt
}

// sinceProgress returns the time since a chunked body or a dial last made progress.
func (c *connector) sinceProgress() time.Duration {
	if conn := c.Live.Load(); conn != nil {
		return conn.SinceLastChunk()
	}
	return time.Since(c.lastHeard())
}

// lastConnected returns the time of the last successful dial.
func (c *connector) lastConnected() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.connectedAt
}

// reap clears Live if the connection has closed. An eager connector then
// redials immediately.
func (c *connector) reap() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn := c.Live.Load(); conn != nil && conn.IsClosed() {
		c.detachLocked()
		if c.eager {
			c.startLocked()
		}
	}
}

// detachLocked clears Live and returns its previous value. c.mu must be held.
func (c *connector) detachLocked() *mux.Conn {
	if c.idleTimer != nil {
		c.idleTimer.Stop()
		c.idleTimer = nil
	}
	return c.Live.Swap(nil)
}

// closeIfIdle closes conn if it has no calls in flight and has been unused for
// the idle timeout. Otherwise it schedules the next check.
func (c *connector) closeIfIdle(conn *mux.Conn) {
	c.mu.Lock()
	if c.Live.Load() != conn {
		c.mu.Unlock()
		return
	}
	idle := min(time.Since(c.usedAt), conn.SinceLastRead())
	if conn.Stats().Calls > 0 {
		idle = 0
	}
	if idle < c.idleTimeout {
		c.idleTimer.Reset(c.idleTimeout - idle)
		c.mu.Unlock()
		return
	}
	c.detachLocked()
	c.mu.Unlock()
	conn.Abort(mux.ErrClosed)
}

// retryNow ends the backoff and restarts a stalled dial. It is called when
// another connection to or from the peer succeeds, which shows that the peer is
// reachable again.
func (c *connector) retryNow() {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.live() != nil:
	case c.dialing == nil:
		c.backoff.Reset()
		c.retryAt = time.Time{}
		if c.eager && c.err != nil {
			c.startLocked()
		}
	case time.Since(c.dialing.start) > dialStallTimeout && c.progressAt.Before(c.dialing.start):
		c.abortDialLocked(nil)
		c.startLocked()
	}
}

// refusedSince reports whether the peer refuses connections. The answer is
// based on a dial that started at or after the given time. If the last dial
// started earlier, refusedSince dials again.
func (c *connector) refusedSince(ctx context.Context, since time.Time) bool {
	for {
		c.resetBackoff(since)
		_, err := c.get(ctx)
		if !IsGone(err) || !c.resetBackoff(since) {
			return IsGone(err)
		}
	}
}

// resetBackoff ends the backoff if the last dial failed and had started before
// the given time. It reports whether it ended the backoff.
func (c *connector) resetBackoff(since time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil || !c.attemptedAt.Before(since) {
		return false
	}
	c.retryAt = time.Time{}
	return true
}

// drop closes the connection and aborts any dial in progress, whose waiters
// receive ErrDialAborted. The next call to get dials without a backoff.
func (c *connector) drop() {
	c.mu.Lock()
	conn := c.detachLocked()
	c.err = nil
	c.queued = nil
	c.queuedBytes = 0
	if c.dialing != nil {
		c.abortDialLocked(ErrDialAborted)
	}
	c.mu.Unlock()
	if conn != nil {
		conn.Abort(mux.ErrClosed)
	}
}

// close closes the connection and prevents further dials.
func (c *connector) close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.drop()
}

// state returns the live connection, if any, and the error of the last dial.
func (c *connector) state() (*mux.Conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.live(), c.err
}

// failing reports whether the last dial failed. If the backoff has expired, it
// also starts a new dial in the background.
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
