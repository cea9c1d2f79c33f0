package memnet

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// conn is one end of a connection.
type conn struct {
	nw            *Network
	host          *Host
	peer          *conn
	local, remote net.Addr
	in, out       *pipe

	// Network.mu guards the fields below. Both condition variables use it as
	// their lock.
	readable, writable          sync.Cond
	readDeadline, writeDeadline deadline

	// writing is set while a Write is in progress. Other Writes wait so that
	// their bytes are not interleaved.
	writing     bool
	writeClosed bool // whether the write side is closed
	closed      bool // closed by Close or a host crash; all calls fail
	userClosed  bool // whether Close was called

	userTimeout        time.Duration // set by SetUserTimeout
	sentEOF, sentClose bool          // whether endOfWrite and endOfConn were sent
}

// newConnsLocked creates a connection between hosts a and b on the given ports
// and returns its two ends.
func (nw *Network) newConnsLocked(a *Host, aPort int, b *Host, bPort int) (*conn, *conn) {
	x := &conn{nw: nw, host: a, local: makeAddr(a.name, aPort), remote: makeAddr(b.name, bPort)}
	y := &conn{nw: nw, host: b, local: x.remote, remote: x.local}
	x.peer = y
	y.peer = x
	forward := nw.newPipeLocked(x, y)
	reverse := nw.newPipeLocked(y, x)
	x.out = forward
	y.in = forward
	y.out = reverse
	x.in = reverse
	for _, c := range []*conn{x, y} {
		c.readable.L = &nw.mu
		c.writable.L = &nw.mu
		c.readDeadline.nw = nw
		c.readDeadline.cond = &c.readable
		c.writeDeadline.nw = nw
		c.writeDeadline.cond = &c.writable
		c.host.conns[c] = struct{}{}
	}
	return x, y
}

func (nw *Network) newPipeLocked(src, dst *conn) *pipe {
	p := &pipe{nw: nw, src: src, dst: dst, link: nw.linkLocked(src.host.name, dst.host.name), limit: nw.buffer}
	p.link.pipes[p] = struct{}{}
	return p
}

func (c *conn) LocalAddr() net.Addr  { return c.local }
func (c *conn) RemoteAddr() net.Addr { return c.remote }

func (c *conn) Read(b []byte) (int, error) {
	c.nw.mu.Lock()
	defer c.nw.mu.Unlock()
	for {
		switch {
		case c.closed:
			return 0, c.error("read", net.ErrClosed)
		case c.readDeadline.expired:
			return 0, c.error("read", os.ErrDeadlineExceeded)
		case len(b) == 0:
			return 0, nil
		case c.host.paused:
		case c.in.broken != 0:
			return 0, c.error("read", c.in.broken)
		case c.in.ready > 0:
			return c.in.readLocked(b), nil
		case c.in.gotEOF:
			return 0, io.EOF
		}
		c.readable.Wait()
	}
}

func (c *conn) Write(b []byte) (int, error) {
	c.nw.mu.Lock()
	defer c.nw.mu.Unlock()
	n := 0
	ownsWrite := false
	defer func() {
		if ownsWrite {
			c.writing = false
			c.writable.Broadcast()
		}
	}()
	for {
		switch {
		case c.closed:
			return n, c.error("write", net.ErrClosed)
		case c.writeDeadline.expired:
			return n, c.error("write", os.ErrDeadlineExceeded)
		case c.writeClosed:
			return n, c.error("write", syscall.EPIPE)
		case c.host.paused:
		case c.in.broken != 0:
			return n, c.error("write", c.in.broken)
		case c.in.gotClose:
			return n, c.error("write", syscall.EPIPE)
		case c.writing && !ownsWrite:
		default:
			c.writing = true
			ownsWrite = true
			if k := min(len(b)-n, c.out.limit-c.out.buf.n); k > 0 {
				c.out.sendLocked(data, b[n:n+k])
				n += k
			}
			if n == len(b) {
				return n, nil
			}
			if c.out.buf.n < c.out.limit {
				continue // the closed peer has already discarded the data
			}
		}
		c.writable.Wait()
	}
}

// CloseWrite shuts down the writing side of the connection, like
// [net.TCPConn.CloseWrite]. The peer reads the remaining data and then io.EOF.
// Reads on c are not affected.
func (c *conn) CloseWrite() error {
	c.nw.mu.Lock()
	defer c.nw.mu.Unlock()
	if c.closed {
		return c.error("close", net.ErrClosed)
	}
	c.writeClosed = true
	c.sendCloseLocked()
	c.writable.Broadcast()
	return nil
}

// Close closes the connection and unblocks pending reads and writes. It does
// not block, and data already written is still delivered.
func (c *conn) Close() error {
	c.nw.mu.Lock()
	defer c.nw.mu.Unlock()
	if c.userClosed {
		return c.error("close", net.ErrClosed)
	}
	c.userClosed = true
	if !c.closed {
		c.writeClosed = true
		c.closed = true
		c.sendCloseLocked()
		c.finishCloseLocked()
	}
	return nil
}

// sendCloseLocked notifies the peer that CloseWrite or Close was called, unless
// that notification has already been sent. On a paused host, the notification
// is deferred until the host resumes.
func (c *conn) sendCloseLocked() {
	if c.host.paused {
		return
	}
	if c.writeClosed && !c.sentEOF {
		c.sentEOF = true
		c.out.sendLocked(endOfWrite, nil)
	}
	if c.closed && !c.sentClose {
		c.sentClose = true
		c.out.sendLocked(endOfConn, nil)
	}
}

// killLocked closes c as the kernel does when a process dies. It resets the
// connection if there is unread data, and closes it gracefully otherwise.
func (c *conn) killLocked() {
	if c.closed {
		return
	}
	c.writeClosed = true
	c.closed = true
	if c.in.ready > 0 {
		c.resetLocked()
	} else {
		c.sendCloseLocked()
	}
	c.finishCloseLocked()
}

// resetLocked sends a reset to the peer.
func (c *conn) resetLocked() {
	c.sentEOF = true
	c.sentClose = true
	c.out.resetLocked()
}

// finishCloseLocked cleans up after c.closed has been set. It discards unread
// data, wakes blocked calls, and releases the connection if the peer is also
// closed.
func (c *conn) finishCloseLocked() {
	c.readDeadline.stopLocked()
	c.writeDeadline.stopLocked()
	c.in.discardLocked()
	c.wakeLocked()
	if c.peer.closed {
		for _, end := range []*conn{c, c.peer} {
			end.in.releaseLocked()
			delete(end.host.conns, end)
		}
	}
}

func (c *conn) wakeLocked() {
	c.readable.Broadcast()
	c.writable.Broadcast()
}

func (c *conn) error(op string, err error) error {
	return opError(op, c.local, c.remote, err)
}

func (c *conn) SetDeadline(t time.Time) error {
	return c.setDeadlines(t, &c.readDeadline, &c.writeDeadline)
}

func (c *conn) SetReadDeadline(t time.Time) error {
	return c.setDeadlines(t, &c.readDeadline)
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	return c.setDeadlines(t, &c.writeDeadline)
}

func (c *conn) setDeadlines(t time.Time, deadlines ...*deadline) error {
	c.nw.mu.Lock()
	defer c.nw.mu.Unlock()
	if c.closed {
		return c.error("set", net.ErrClosed)
	}
	for _, d := range deadlines {
		d.setLocked(t)
	}
	return nil
}

// A deadline is a read or write deadline of a connection. When it expires, it
// wakes the calls that are waiting on cond. It is guarded by Network.mu.
type deadline struct {
	nw      *Network
	cond    *sync.Cond
	expired bool
	set     bool
	at      time.Duration // expiry time on the network's monotonic clock
	timer   *time.Timer
}

func (d *deadline) setLocked(t time.Time) {
	d.stopLocked()
	d.expired = false
	if t.IsZero() {
		return
	}
	left := time.Until(t)
	if left <= 0 {
		d.expired = true
		d.cond.Broadcast()
		return
	}
	d.set = true
	d.at = d.nw.now() + left
	if d.timer == nil {
		d.timer = time.AfterFunc(left, d.fire)
	} else {
		d.timer.Reset(left)
	}
}

func (d *deadline) stopLocked() {
	d.set = false
	if d.timer != nil {
		d.timer.Stop()
	}
}

// fire is the timer callback. It rechecks the expiry time because the timer may
// have fired for a deadline that has since been changed.
func (d *deadline) fire() {
	d.nw.mu.Lock()
	defer d.nw.mu.Unlock()
	if d.set && d.nw.now() >= d.at {
		d.expired = true
		d.cond.Broadcast()
	}
}
