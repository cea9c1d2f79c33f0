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
	frames             *wire.FrameReader
	frame              wire.Frame
	chunk              partialChunk
	streaming          bool          // the last frame was a chunk and more are to come
	req                Request       // for Fast
	scratch            []byte        // of req
	announced          int           // bytes of replies that are announced
	lastChunkAck       time.Duration // when the peer was last told that its body arrives, since Conn.start
	discardBuf         []byte        // where unwanted bytes are read to
	bufferedAtProgress int           // bytes of a frame that had come by partial
	partialProgress    atomic.Int64  // when a frame that has come in part last got on, since Conn.start; 0: none has
	lastBodyDone       atomic.Int64  // when the last body was complete, since Conn.start

	frameCharge int         // guarded by Conn.mu: bytes taken for a frame that is larger than usual, and has come in part
	bytes       int         // guarded by Conn.mu: of bodies that are received or served
	charged     int         // guarded by Conn.mu: of these, what was taken from the budget
	timerArmed  bool        // guarded by Conn.mu: timer runs
	timer       *time.Timer // guarded by Conn.mu: when it is looked whether all gets on
}

// A piece is a chunk that is read to where it belongs.
type partialChunk struct {
	frame    wire.Frame
	assembly *assembly // nil: none is
	missing  int
}

const (
	// headFill is how much is read at a time while chunks come: the head of
	// one, and what follows goes to where it belongs.
	chunkHeaderReadSize = 4 << 10
	// minPiece is how much of a chunk is worth a read of its own.
	minDirectRead = 8 << 10
)

// callsRaw reports whether the reader and the writer may pass the scheduler by. A single processor needs the runtime's monitor
// awake: nothing else ends the turn of a loader, or of the writer, in time.
func (c *Conn) useRawSyscalls() bool { return c.direct != nil && runtime.GOMAXPROCS(0) > 1 }

// socket returns the connection below any records, for one goroutine.
func (c *Conn) socket() io.ReadWriter {
	if c.useRawSyscalls() {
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
func (c *Conn) readLoop() {
	err := errGoexit
	defer func() { // also when a function of the user's calls Goexit
		c.Abort(err)
		if c.opts.OnClose != nil {
			_ = c.guard(func() { c.opts.OnClose(c.Err()) })
		}
	}()
	err = c.readFrames()
}

// IsHangup reports whether err says that the other end closed the connection.
// In which of its ways it does so depends on chance.
func IsHangup(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// readAll reads and handles frames until the connection breaks.
func (c *Conn) readFrames() error {
	for {
		n, err := c.readOnce()
		if err != nil {
			if errors.Is(err, wire.ErrTooLarge) || errors.Is(err, wire.ErrMalformed) {
				return fmt.Errorf("%w: %w", ErrProtocol, err)
			}
			return fmt.Errorf("peercache: read: %w", err)
		}
		c.traffic.bytesIn.Add(int64(n))
		c.traffic.lastRead.Store(int64(time.Since(c.start)))
		if c.opts.OnRead != nil {
			var reason error
			if err := c.guard(func() { reason = c.opts.OnRead() }); err != nil {
				return err
			}
			if reason != nil {
				return reason
			}
		}
		if err := c.handleBuffered(); err != nil {
			return err
		}
		if err := c.ackChunks(); err != nil {
			return err
		}
	}
}

// fill reads once.
func (c *Conn) readOnce() (int, error) {
	p := &c.in.chunk
	switch {
	case p.assembly != nil:
		buf, err := c.nextBuffer(p.assembly, p.missing)
		if err != nil {
			return 0, err
		}
		n, err := c.in.frames.ReadInto(buf)
		p.assembly.advance(n, time.Since(c.start))
		p.missing -= n
		return n, err
	case c.in.streaming:
		return c.in.frames.Fill(chunkHeaderReadSize)
	default:
		return c.in.frames.Fill(0)
	}
}

// beginPiece sees to it that what is missing of a chunk is read to where it
// belongs.
func (c *Conn) beginPartialChunk() error {
	p := &c.in.chunk
	missing, ok := c.in.frames.Partial(&p.frame)
	if !ok || missing < minDirectRead || p.frame.Kind != wire.KindChunk {
		return nil
	}
	a := c.assemblyOf(&p.frame)
	if a == nil {
		return nil
	}
	if !a.fits(len(p.frame.Body) + missing) {
		return errBadChunk
	}
	if err := c.appendChunk(a, p.frame.Body); err != nil {
		return err
	}
	c.in.frames.Skip()
	p.assembly, p.missing = a, missing
	return nil
}

// endPiece handles a chunk of which nothing is missing any more.
func (c *Conn) endPartialChunk() {
	p := &c.in.chunk
	a := p.assembly
	p.assembly = nil
	c.afterChunk(&p.frame, a)
}

// handleAll handles the frames that have been read.
func (c *Conn) handleBuffered() error {
	frames := int64(0)
	if p := &c.in.chunk; p.assembly != nil {
		if p.missing > 0 {
			return nil // stall.go looks after the body
		}
		select {
		case <-c.broken:
			return c.Err()
		default:
		}
		c.endPartialChunk()
		frames++
	}
	for {
		ok, frameErr := c.in.frames.Next(&c.in.frame)
		if frameErr != nil && !errors.Is(frameErr, wire.ErrCritical) {
			return fmt.Errorf("%w: %w", ErrProtocol, frameErr)
		}
		if !ok {
			if err := c.beginPartialChunk(); err != nil {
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
		if err := c.handleFrame(&c.in.frame, frameErr); err != nil {
			return err
		}
	}
	c.traffic.framesIn.Add(frames)
	partial := c.trackPartialFrame(frames)
	size := 0
	c.mu.Lock()
	if partial {
		c.watchStallLocked()
		size = max(c.in.frames.Size()-wire.ReadBufferSize, 0)
	}
	if size != c.in.frameCharge && c.err == nil {
		c.accounts.received.adjust(size - c.in.frameCharge)
		c.in.frameCharge = size
	}
	if c.err == nil && !c.out.empty() {
		c.flushLocked(true) // fast answers have gathered for all that was read
	}
	c.mu.Unlock()
	return nil
}

// handle handles a frame, of which bad says that it has a critical field that
// is not known here.
func (c *Conn) handleFrame(f *wire.Frame, frameErr error) error {
	c.in.streaming = false // onChunk knows better
	switch f.Kind {
	case wire.KindRequest:
		return c.onRequest(f, frameErr)
	case wire.KindReply, wire.KindError, wire.KindProgress:
		return c.onReply(f, frameErr)
	}
	if frameErr != nil {
		return fmt.Errorf("%w: %v: %w", ErrProtocol, f.Kind, frameErr)
	}
	switch f.Kind {
	case wire.KindChunk:
		return c.onChunk(f)
	case wire.KindCancel:
		c.onCancel(f)
	case wire.KindPacket:
		if c.opts.OnPacket != nil {
			return c.guard(func() { c.opts.OnPacket(f.Body, f.Fields.Digest) })
		}
	case wire.KindGoaway:
		c.onGoaway(f)
	case wire.KindVoid:
		return c.onVoid(f)
	default:
		return errUnexpectedKind
	}
	return nil
}
