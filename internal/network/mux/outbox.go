package mux

import (
	"context"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// keepBuffer is the largest write buffer that a connection keeps for its next batch.
const keepBuffer = 128 << 10

// spareBuffers are write buffers that a connection does not keep, for any that has none: one that writes much would make
// and fill a larger one again and again.
var spareBuffers sync.Pool

func giveBack(buf []byte) { spareBuffers.Put(&buf) }

// outbox gathers what is to be written. Guarded by Conn.mu.
type outbox struct {
	buf     []byte // frames of the next batch
	marks   []mark // what is still to be done to them
	batch   uint64 // number of the next batch, from 1
	packets int    // packets in buf
	frames  int64  // ever
	idle    bool   // the writer waits for Conn.wake
	rest    []byte // of a batch that was written in part, as it goes to the socket
	owed    int    // bytes of replies in buf
	leaving int    // and in the batch that was taken and is not written yet
	charged int    // bytes taken from Options.Replies for both
	room    chan struct{}

	portion int       // how much of a stream the next batch has; at least Options.ChunkSize
	active  []*stream // being sent, a portion of each in turn
	sending int       // bytes of their bodies
	turn    int       // the index in active of the stream that is next
	queue   []*stream // not announced yet
}

// mark is a frame in outbox.buf that gets what is left of its time when it is about to be written.
type mark struct {
	offset   int
	deadline time.Duration // since Conn.start; 0: none
}

// stream is a body being sent in chunks.
type stream struct {
	header     wire.Header // of the frame that announces it
	mark       mark        // for that frame
	call       *call       // the call that this is the request of; nil: a reply
	body, tail []byte
	at, size   int
	done       chan struct{} // closed when the last chunk was written
	free       func()        // Reply.Free, when nothing reads body and tail any more
	writing    bool          // the writer reads them
	left       bool          // the goroutine that waited for done has left: the writer calls free
}

func (o *outbox) empty() bool {
	return len(o.rest) == 0 && len(o.buf) == 0 && len(o.active) == 0 && len(o.queue) == 0
}

// clear forgets everything; streams stay unfinished.
func (o *outbox) clear() {
	o.rest, o.buf, o.marks, o.active, o.queue = nil, nil, nil, nil, nil
	o.sending = 0
}

// frame appends a frame to the next batch.
func (o *outbox) frame(h *wire.Header, body, tail []byte) {
	if o.buf == nil {
		if spare, ok := spareBuffers.Get().(*[]byte); ok {
			o.buf = (*spare)[:0]
		}
	}
	o.buf = wire.AppendFrame(o.buf, h, body, tail)
	o.frames++
}

// marked appends a frame to the next batch, with a mark.
func (o *outbox) marked(h *wire.Header, body, tail []byte, m mark) {
	if m.deadline != 0 {
		m.offset = len(o.buf)
		o.marks = append(o.marks, m)
	}
	o.frame(h, body, tail)
}

// add queues a stream.
func (o *outbox) add(s *stream) { o.queue = append(o.queue, s) }

// remove takes out s, of which nothing more is sent. It reports whether the
// stream had been announced and was unfinished.
func (o *outbox) remove(s *stream) bool {
	if i := slices.Index(o.queue, s); i >= 0 {
		o.queue = slices.Delete(o.queue, i, i+1)
		return false
	}
	if i := slices.Index(o.active, s); i >= 0 {
		o.active = slices.Delete(o.active, i, i+1)
		o.sending -= s.size
		return true
	}
	return false
}

// largeBody is the largest body of which maxStreams are sent and received at a
// time.
const largeBody = 32 << 20

// maxActive bounds the bytes of the bodies that are being sent at a time, where
// one has at most so many.
func maxActive(most int) int { return most + min(most, largeBody) }

// announce announces streams that may begin, most bytes in all unless it is one alone.
func (o *outbox) announce(most int) {
	for len(o.active) < maxStreams && len(o.queue) > 0 {
		s := o.queue[0]
		if len(o.active) > 0 && o.sending+s.size > most {
			break
		}
		o.queue = slices.Delete(o.queue, 0, 1)
		o.sending += s.size
		if s.call != nil {
			s.call.batch, s.call.offset = o.batch, len(o.buf)
		}
		o.marked(&s.header, nil, nil, s.mark)
		o.active = append(o.active, s)
	}
}

// advance gives a batch the chunks for a portion of the stream whose turn it is.
func (o *outbox) advance(b *batch, portion int) {
	o.turn %= len(o.active)
	s := o.active[o.turn]
	h := wire.Header{Kind: wire.KindChunk, Call: s.header.Call}
	if s.call == nil {
		h.Flags = wire.FlagReply
	}
	b.of, b.heads = s, b.heads[:0]
	for ; portion > 0 && s.at < s.size; portion -= MaxWhole {
		body, tail := s.next(min(portion, MaxWhole))
		head := len(b.heads)
		b.heads = wire.AppendHead(b.heads, &h, len(body)+len(tail))
		b.chunks = append(b.chunks, b.heads[head:], body, tail)
		o.frames++
	}
	if s.at < s.size {
		o.turn++
	} else {
		o.remove(s)
	}
}

// next returns the next n bytes, or what is left.
func (s *stream) next(n int) (body, tail []byte) {
	end := min(s.at+n, s.size)
	split := len(s.body)
	body = s.body[min(s.at, split):min(end, split)]
	tail = s.tail[max(s.at, split)-split : max(end, split)-split]
	s.at = end
	return body, tail
}

// maxYield is among how many calls the writer waits for others to add to a
// batch.
const maxYield = 256

// yield lets other goroutines run. An idle processor takes up one that yields at once, before they have: so it yields a
// few times, but only once where that takes long.
func yield() {
	const times, long = 4, 20 * time.Microsecond
	began := time.Now()
	for range times {
		if runtime.Gosched(); time.Since(began) > long {
			return
		}
	}
}

// kickLocked wakes the writer if it sleeps.
func (c *Conn) kickLocked() {
	if c.out.idle {
		c.out.idle = false
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
}

// hasRoomLocked reports whether a frame of size bytes may be appended.
func (c *Conn) hasRoomLocked(size int) bool {
	return len(c.out.buf) == 0 || len(c.out.buf)+size <= c.opts.MaxQueue
}

// roomLocked waits until a frame of size bytes may be appended. It unlocks
// Conn.mu while it waits.
func (c *Conn) roomLocked(ctx context.Context, size int) error {
	for {
		if c.err != nil {
			return c.err
		}
		if c.hasRoomLocked(size) {
			return nil
		}
		if c.out.room == nil {
			c.out.room = make(chan struct{})
		}
		room := c.out.room
		c.mu.Unlock()
		var err error
		select {
		case <-room:
		case <-c.broken:
		case <-ctx.Done():
			err = ctx.Err()
		}
		c.mu.Lock()
		if err != nil {
			return err
		}
	}
}

// control appends a small frame that the peer caused, without waiting. A peer
// that causes many and reads none breaks the connection.
func (c *Conn) control(h *wire.Header, body []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.controlLocked(h, body)
}

func (c *Conn) controlLocked(h *wire.Header, body []byte) error {
	if len(c.out.buf) > c.opts.MaxQueue+MaxWhole {
		return ErrSlow
	}
	if c.err == nil {
		c.out.frame(h, body, nil)
		c.kickLocked()
	}
	return nil
}

// refuse ends a call of the peer's with an error frame.
func (c *Conn) refuse(call uint64, code wire.ErrorCode, text string) error {
	return c.control(&wire.Header{Kind: wire.KindError, Code: uint8(code), Call: call}, []byte(clip(text)))
}

// A batch is what is written at a time: frames, and after them chunks of one stream.
type batch struct {
	frames []byte
	chunks [][]byte      // the head of each, and its bytes where they lie
	heads  []byte        // room for the heads
	of     *stream       // nil: there is no chunk
	began  time.Duration // since Conn.start: when it was taken, if there is one
	owed   bool          // there are replies in it
	rest   bool          // frames is outbox.rest
}

// chunkParts is how many parts a chunk has in a batch: head, body and tail.
const chunkParts = 3

// take waits for something to write and puts it into b, with b's room reused.
// False: the connection has ended.
func (c *Conn) take(b *batch) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.err == nil && c.out.empty() {
		c.out.idle = true
		// Among very many it may be long until the writer gets its turn again.
		under := c.calls.used + len(c.requests.calls)
		crowded := under > 1 && under <= maxYield
		if c.end.said {
			c.hush()
		}
		c.mu.Unlock()
		select {
		case <-c.wake:
			// Goroutines that are about to send get to add to the batch: with
			// many calls that halves their cost. Alone it would only delay.
			if crowded {
				yield()
			}
		case <-c.broken:
		}
		c.mu.Lock()
	}
	if c.err != nil {
		return false
	}
	o := &c.out
	o.idle = false
	if b.rest = len(o.rest) > 0; b.rest {
		b.frames, o.rest = o.rest, nil
		b.owed = o.leaving > 0
		return true
	}
	if o.announce(maxActive(c.opts.MaxBody())); len(o.active) > 0 {
		o.advance(b, max(o.portion, c.opts.ChunkSize))
		b.of.writing, b.began = true, time.Since(c.start)
	}
	if c.direct == nil { // what is no socket takes one piece better than several
		for _, part := range b.chunks {
			o.buf = append(o.buf, part...)
		}
		b.chunks = slices.Delete(b.chunks, 0, len(b.chunks))
	}
	b.frames = c.takeLocked(b.frames[:0])
	b.owed = o.leaving > 0
	return true
}

// written notes that a batch is on its way, or never will be.
func (c *Conn) written(b *batch) {
	s, owed := b.of, b.owed
	b.of, b.owed = nil, false
	if s == nil && !owed {
		return
	}
	c.mu.Lock()
	if owed {
		c.paidLocked()
	}
	if s == nil {
		c.mu.Unlock()
		return
	}
	s.writing = false
	c.out.portion = c.nextPortion(max(c.out.portion, c.opts.ChunkSize), time.Since(c.start)-b.began)
	if s.at == s.size {
		close(s.done)
	}
	left := s.left
	c.mu.Unlock()
	if left && s.free != nil {
		s.free()
	}
}

const (
	atOnce     = time.Millisecond // how long it takes to write a chunk that the socket has room for
	mostChunks = 5                // of a batch: a value of 1 MiB with its head
)

// nextPortion is the size of the portion after one that took so long to write. Fewer and larger ones cost less: each
// may wake the peer. Over a slow link small ones let what else is sent come in between.
func (c *Conn) nextPortion(size int, took time.Duration) int {
	switch {
	case took > atOnce*time.Duration(max(size/MaxWhole, 1)):
		return 0
	case c.direct == nil: // it is copied first
		return min(2*size, MaxWhole)
	default:
		return min(2*size, mostChunks*MaxWhole)
	}
}

// leaveLocked ends waiting for a stream. It returns what is to be called now
// that nothing reads its body any more, if it is so.
func (s *stream) leaveLocked() (free func()) {
	if s.left = s.writing; s.left {
		return nil
	}
	return s.free
}

// takeLocked returns the batch that has gathered and begins the next.
func (c *Conn) takeLocked(spare []byte) []byte {
	o := &c.out
	if len(o.marks) > 0 {
		now := time.Since(c.start)
		for i := range o.marks {
			m := &o.marks[i]
			wire.PatchDeadline(o.buf[m.offset:], m.deadline-now)
		}
		clear(o.marks)
		o.marks = o.marks[:0]
	}
	buf := o.buf
	o.buf = spare
	o.leaving, o.owed = o.owed, 0
	o.batch++
	o.packets = 0
	if o.room != nil {
		close(o.room)
		o.room = nil
	}
	return buf
}

// maxDirect is the largest batch that is written by the goroutine that made it.
const maxDirect = 64 << 10

// waitingCalls is how many other calls may be under way beside one that counts as alone: a client always has one that
// waits for the next view.
const waitingCalls = 1

// flushLocked makes sure that what has gathered is written. complete says that
// nothing more is about to gather. When in addition the writer sleeps, it
// need not be woken: flushLocked gives the bytes to the socket itself, if that
// takes them without waiting. It unlocks Conn.mu meanwhile.
func (c *Conn) flushLocked(complete bool) {
	o := &c.out
	if !complete || c.direct == nil || !o.idle || len(o.buf) > maxDirect || len(o.active) > 0 || len(o.queue) > 0 {
		c.kickLocked()
		return
	}
	// The writer sleeps on: idle is false, so that no goroutine wakes it.
	o.idle = false
	buf := c.takeLocked(nil)
	c.mu.Unlock()
	rest := c.writeNow(buf)
	c.traffic.bytesOut.Add(int64(max(len(buf)-len(rest), 0)))
	c.mu.Lock()
	if c.err != nil {
		return
	}
	if len(rest) > 0 {
		o.rest = rest
	} else {
		if o.leaving > 0 {
			c.paidLocked()
		}
		if cap(buf) > keepBuffer || o.buf != nil {
			giveBack(buf)
		} else {
			o.buf = buf[:0]
		}
	}
	o.idle = true
	if !o.empty() {
		c.kickLocked()
	} else if c.end.said {
		c.hush()
	}
}

// writeNow gives frames to the socket without waiting, and returns what the socket has yet to get of them.
func (c *Conn) writeNow(frames []byte) (rest []byte) {
	r, ok := c.nc.(*recordConn)
	if !ok {
		return frames[c.direct.write(frames):]
	}
	records := sealed.Get().(*[]byte)
	defer sealed.Put(records)
	var err error
	if *records, err = r.out.sealAll((*records)[:0], frames); err != nil {
		c.Abort(fmt.Errorf("peercache: write: %w", err))
		return nil
	}
	return slices.Clone((*records)[c.direct.write(*records):])
}

// writeParts writes parts to the socket, at once where that can be done.
func (c *Conn) writeParts(socket io.Writer, parts ...[]byte) (int, error) {
	if r, ok := c.nc.(*recordConn); ok {
		return r.out.write(socket, parts...)
	}
	if len(parts) == 1 {
		return socket.Write(parts[0])
	}
	all := net.Buffers(parts)
	n, err := all.WriteTo(c.nc)
	return int(n), err
}

// writeAtOnce writes what the socket takes of a batch without waiting. The rest stays in b.chunks.
func (c *Conn) writeAtOnce(b *batch) error {
	b.frames, b.chunks = b.frames[:0], slices.Insert(b.chunks, 0, b.frames)
	n, err := c.direct.writeParts(b.chunks)
	c.traffic.bytesOut.Add(int64(n))
	whole := 0
	for ; whole < len(b.chunks) && n >= len(b.chunks[whole]); whole++ {
		n -= len(b.chunks[whole])
	}
	if b.chunks = slices.Delete(b.chunks, 0, whole); n > 0 {
		b.chunks[0] = b.chunks[0][n:]
	}
	return err
}

// maxWrite is the most bytes of frames that are written at a time.
const maxWrite = 128 << 10

// write is the writing goroutine.
func (c *Conn) write() {
	_, records := c.nc.(*recordConn) // of which a write cannot be taken up again
	socket := c.socket()
	var b batch
	var parts [1 + chunkParts][]byte
	var limit time.Time // the write deadline that is set
	for {
		if cap(b.frames) > keepBuffer {
			giveBack(b.frames)
			b.frames = nil
		}
		if !c.take(&b) {
			return
		}
		var err error
		if len(b.chunks) > chunkParts && len(b.frames) <= maxWrite && !records && c.callsRaw() {
			err = c.writeAtOnce(&b)
		}
		// Of many frames a piece at a time: that some were taken is a sign of life.
		for frames := b.frames; err == nil && len(frames)+len(b.chunks) > 0; {
			// Setting a deadline costs: it is moved only when a quarter is gone.
			now := time.Now()
			c.traffic.writing.Store(max(int64(now.Sub(c.start)), 1))
			if limit.Sub(now) < c.opts.WriteTimeout*3/4 {
				limit = now.Add(c.opts.WriteTimeout)
				if err = c.nc.SetWriteDeadline(limit); err != nil {
					break
				}
			}
			piece := append(parts[:0], frames[:min(len(frames), maxWrite)])
			if frames = frames[len(piece[0]):]; len(frames) == 0 {
				next := min(len(b.chunks), chunkParts)
				piece = append(piece, b.chunks[:next]...)
				b.chunks = slices.Delete(b.chunks, 0, next)
			}
			var n int
			if b.rest { // sealed already, and without chunks
				n, err = socket.Write(piece[0])
			} else {
				n, err = c.writeParts(socket, piece...)
			}
			clear(parts[:])
			c.traffic.bytesOut.Add(int64(n))
		}
		c.traffic.writing.Store(0)
		c.written(&b)
		if err != nil {
			c.Abort(fmt.Errorf("peercache: write: %w", err))
			return
		}
	}
}
