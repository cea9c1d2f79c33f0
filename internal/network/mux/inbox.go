package mux

import (
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// inbox is what the reading goroutine works with; what is said to be guarded by
// Conn.mu is.
type inbox struct {
	frames    *wire.FrameReader
	frame     wire.Frame
	piece     piece
	streaming bool          // the last frame was a chunk and more are to come
	req       Request       // for Fast
	scratch   []byte        // of req
	held      int           // bytes of replies that are announced
	signed    time.Duration // when the peer was last told that its body arrives, since Conn.start
	waste     []byte        // where unwanted bytes are read to
	marked    int           // bytes of a frame that had come by partial
	partial   atomic.Int64  // when a frame that has come in part last got on, since Conn.start; 0: none has
	ended     atomic.Int64  // when the last body was complete, since Conn.start

	framed  int         // guarded by Conn.mu: bytes taken for a frame that is larger than usual, and has come in part
	bytes   int         // guarded by Conn.mu: of bodies that are received or served
	charged int         // guarded by Conn.mu: of these, what was taken from the budget
	watched bool        // guarded by Conn.mu: timer runs
	timer   *time.Timer // guarded by Conn.mu: when it is looked whether all gets on
}

// A piece is a chunk that is read to where it belongs.
type piece struct {
	frame   wire.Frame
	of      *assembly // nil: none is
	missing int
}

const (
	// headFill is how much is read at a time while chunks come: the head of
	// one, and what follows goes to where it belongs.
	headFill = 4 << 10
	// minPiece is how much of a chunk is worth a read of its own.
	minPiece = 8 << 10
)

// callsRaw reports whether the reader and the writer may pass the scheduler by. A single processor needs the runtime's monitor
// awake: nothing else ends the turn of a loader, or of the writer, in time.
func (c *Conn) callsRaw() bool { return c.direct != nil && runtime.GOMAXPROCS(0) > 1 }

// socket returns the connection below any records, for one goroutine.
func (c *Conn) socket() io.ReadWriter {
	if c.callsRaw() {
		return c.direct.socket()
	}
	return socketOf(c.nc)
}

// source returns what frames are read from.
func (c *Conn) source() io.Reader {
	if r, ok := c.nc.(*recordConn); ok {
		return recordReader{&r.in, c.socket()}
	}
	return c.socket()
}

// read is the reading goroutine.
func (c *Conn) read() {
	err := errExit
	defer func() { // also when a function of the user's calls Goexit
		c.Abort(err)
		if c.opts.Closed != nil {
			_ = c.guard(func() { c.opts.Closed(c.Err()) })
		}
	}()
	err = c.readAll()
}

// IsHangup reports whether err says that the other end closed the connection.
// In which of its ways it does so depends on chance.
func IsHangup(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// readAll reads and handles frames until the connection breaks.
func (c *Conn) readAll() error {
	for {
		n, err := c.fill()
		if err != nil {
			if errors.Is(err, wire.ErrTooLarge) || errors.Is(err, wire.ErrMalformed) {
				return fmt.Errorf("%w: %w", ErrProtocol, err)
			}
			return fmt.Errorf("peercache: read: %w", err)
		}
		c.traffic.bytesIn.Add(int64(n))
		c.traffic.heard.Store(int64(time.Since(c.start)))
		if c.opts.Heard != nil {
			var why error
			if err := c.guard(func() { why = c.opts.Heard() }); err != nil {
				return err
			}
			if why != nil {
				return why
			}
		}
		if err := c.handleAll(); err != nil {
			return err
		}
		if err := c.sign(); err != nil {
			return err
		}
	}
}

// fill reads once.
func (c *Conn) fill() (int, error) {
	p := &c.in.piece
	switch {
	case p.of != nil:
		room, err := c.room(p.of, p.missing)
		if err != nil {
			return 0, err
		}
		n, err := c.in.frames.ReadInto(room)
		p.of.grow(n, time.Since(c.start))
		p.missing -= n
		return n, err
	case c.in.streaming:
		return c.in.frames.Fill(headFill)
	default:
		return c.in.frames.Fill(0)
	}
}

// beginPiece sees to it that what is missing of a chunk is read to where it
// belongs.
func (c *Conn) beginPiece() error {
	p := &c.in.piece
	missing, ok := c.in.frames.Begun(&p.frame)
	if !ok || missing < minPiece || p.frame.Kind != wire.KindChunk {
		return nil
	}
	a := c.assemblyOf(&p.frame)
	if a == nil {
		return nil
	}
	if !a.fits(len(p.frame.Body) + missing) {
		return errChunk
	}
	if err := c.add(a, p.frame.Body); err != nil {
		return err
	}
	c.in.frames.Skip()
	p.of, p.missing = a, missing
	return nil
}

// endPiece handles a chunk of which nothing is missing any more.
func (c *Conn) endPiece() {
	p := &c.in.piece
	a := p.of
	p.of = nil
	c.onPiece(&p.frame, a)
}

// handleAll handles the frames that have been read.
func (c *Conn) handleAll() error {
	frames := int64(0)
	if p := &c.in.piece; p.of != nil {
		if p.missing > 0 {
			return nil // stall.go looks after the body
		}
		select {
		case <-c.broken:
			return c.Err()
		default:
		}
		c.endPiece()
		frames++
	}
	for {
		ok, bad := c.in.frames.Next(&c.in.frame)
		if bad != nil && !errors.Is(bad, wire.ErrCritical) {
			return fmt.Errorf("%w: %w", ErrProtocol, bad)
		}
		if !ok {
			if err := c.beginPiece(); err != nil {
				return err
			}
			break
		}
		select {
		case <-c.broken: // aborted by what came before
			return c.Err()
		default:
		}
		frames++
		if err := c.handle(&c.in.frame, bad); err != nil {
			return err
		}
	}
	c.traffic.framesIn.Add(frames)
	partial := c.notePartial(frames)
	size := 0
	c.mu.Lock()
	if partial {
		c.awaitLocked()
		size = max(c.in.frames.Size()-wire.ReadBuffer, 0)
	}
	if size != c.in.framed && c.err == nil {
		c.bodies.received.force(size - c.in.framed)
		c.in.framed = size
	}
	if c.err == nil && !c.out.empty() {
		c.flushLocked(true) // fast answers have gathered for all that was read
	}
	c.mu.Unlock()
	return nil
}

// handle handles a frame, of which bad says that it has a critical field that
// is not known here.
func (c *Conn) handle(f *wire.Frame, bad error) error {
	c.in.streaming = false // onChunk knows better
	switch f.Kind {
	case wire.KindRequest:
		return c.onRequest(f, bad)
	case wire.KindReply, wire.KindError, wire.KindProgress:
		return c.onReply(f, bad)
	}
	if bad != nil {
		return fmt.Errorf("%w: %v: %w", ErrProtocol, f.Kind, bad)
	}
	switch f.Kind {
	case wire.KindChunk:
		return c.onChunk(f)
	case wire.KindCancel:
		c.onCancel(f)
	case wire.KindPacket:
		if c.opts.Packet != nil {
			return c.guard(func() { c.opts.Packet(f.Body, f.Fields.Digest) })
		}
	case wire.KindGoaway:
		c.onGoaway(f)
	case wire.KindVoid:
		return c.onVoid(f)
	default:
		return errKind
	}
	return nil
}
