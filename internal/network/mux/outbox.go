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
const maxRetainedBuffer = 128 << 10

// spareBuffers are write buffers that a connection does not keep, for any that has none: one that writes much would make
// and fill a larger one again and again.
var spareBuffers sync.Pool

func recycleBuffer(buf []byte) { spareBuffers.Put(&buf) }

// outbox gathers what is to be written. Guarded by Conn.mu.
type outbox struct {
	buf               []byte          // frames of the next batch
	patches           []deadlinePatch // what is still to be done to them
	batch             uint64          // number of the next batch, from 1
	packets           int             // packets in buf
	frames            int64           // ever
	idle              bool            // the writer waits for Conn.wake
	unwritten         []byte          // of a batch that was written in part, as it goes to the socket
	queuedReplyBytes  int             // bytes of replies in buf
	writingReplyBytes int             // and in the batch that was taken and is not written yet
	charged           int             // bytes taken from Options.Replies for both
	spaceFreed        chan struct{}

	portion     int       // how much of a stream the next batch has; at least Options.ChunkSize
	active      []*stream // being sent, a portion of each in turn
	activeBytes int       // bytes of their bodies
	nextStream  int       // the index in active of the stream that is next
	queue       []*stream // not announced yet
}

// mark is a frame in outbox.buf that gets what is left of its time when it is about to be written.
type deadlinePatch struct {
	offset   int
	deadline time.Duration // since Conn.start; 0: none
}

// stream is a body being sent in chunks.
type stream struct {
	header       wire.Header   // of the frame that announces it
	patch        deadlinePatch // for that frame
	call         *call         // the call that this is the request of; nil: a reply
	body, tail   []byte
	offset, size int
	done         chan struct{} // closed when the last chunk was written
	free         func()        // Reply.Free, when nothing reads body and tail any more
	writing      bool          // the writer reads them
	abandoned    bool          // the goroutine that waited for done has left: the writer calls free
}

func (o *outbox) empty() bool {
	return len(o.unwritten) == 0 && len(o.buf) == 0 && len(o.active) == 0 && len(o.queue) == 0
}

// clear forgets everything; streams stay unfinished.
func (o *outbox) clear() {
	o.unwritten, o.buf, o.patches, o.active, o.queue = nil, nil, nil, nil, nil
	o.activeBytes = 0
}

// frame appends a frame to the next batch.
func (o *outbox) appendFrame(h *wire.Header, body, tail []byte) {
	if o.buf == nil {
		if spare, ok := spareBuffers.Get().(*[]byte); ok {
			o.buf = (*spare)[:0]
		}
	}
	o.buf = wire.AppendFrame(o.buf, h, body, tail)
	o.frames++
}

// marked appends a frame to the next batch, with a mark.
func (o *outbox) appendWithDeadline(h *wire.Header, body, tail []byte, patch deadlinePatch) {
	if patch.deadline != 0 {
		patch.offset = len(o.buf)
		o.patches = append(o.patches, patch)
	}
	o.appendFrame(h, body, tail)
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
		o.activeBytes -= s.size
		return true
	}
	return false
}

// largeBody is the largest body of which maxStreams are sent and received at a
// time.
const largeBody = 32 << 20

// maxActive bounds the bytes of the bodies that are being sent at a time, where
// one has at most so many.
func maxActiveBytes(limit int) int { return limit + min(limit, largeBody) }

// announce announces streams that may begin, most bytes in all unless it is one alone.
func (o *outbox) announce(limit int) {
	for len(o.active) < maxStreams && len(o.queue) > 0 {
		s := o.queue[0]
		if len(o.active) > 0 && o.activeBytes+s.size > limit {
			break
		}
		o.queue = slices.Delete(o.queue, 0, 1)
		o.activeBytes += s.size
		if s.call != nil {
			s.call.batch, s.call.offset = o.batch, len(o.buf)
		}
		o.appendWithDeadline(&s.header, nil, nil, s.patch)
		o.active = append(o.active, s)
	}
}

// advance gives a batch the chunks for a portion of the stream whose turn it is.
func (o *outbox) advance(b *batch, portion int) {
	o.nextStream %= len(o.active)
	s := o.active[o.nextStream]
	h := wire.Header{Kind: wire.KindChunk, Call: s.header.Call}
	if s.call == nil {
		h.Flags = wire.FlagReply
	}
	b.stream, b.headers = s, b.headers[:0]
	for ; portion > 0 && s.offset < s.size; portion -= MaxFrameBody {
		body, tail := s.next(min(portion, MaxFrameBody))
		head := len(b.headers)
		b.headers = wire.AppendHeader(b.headers, &h, len(body)+len(tail))
		b.chunks = append(b.chunks, b.headers[head:], body, tail)
		o.frames++
	}
	if s.offset < s.size {
		o.nextStream++
	} else {
		o.remove(s)
	}
}

// next returns the next n bytes, or what is left.
func (s *stream) next(n int) (body, tail []byte) {
	end := min(s.offset+n, s.size)
	split := len(s.body)
	body = s.body[min(s.offset, split):min(end, split)]
	tail = s.tail[max(s.offset, split)-split : max(end, split)-split]
	s.offset = end
	return body, tail
}

// maxYield is among how many calls the writer waits for others to add to a
// batch.
const maxCallsForYield = 256

// yield lets other goroutines run. An idle processor takes up one that yields at once, before they have: so it yields a
// few times, but only once where that takes long.
func yield() {
	const times, long = 4, 20 * time.Microsecond
	start := time.Now()
	for range times {
		if runtime.Gosched(); time.Since(start) > long {
			return
		}
	}
}

// kickLocked wakes the writer if it sleeps.
func (c *Conn) wakeWriterLocked() {
	if c.out.idle {
		c.out.idle = false
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
}

// hasRoomLocked reports whether a frame of size bytes may be appended.
func (c *Conn) hasQueueSpaceLocked(size int) bool {
	return len(c.out.buf) == 0 || len(c.out.buf)+size <= c.opts.MaxQueue
}

// roomLocked waits until a frame of size bytes may be appended. It unlocks
// Conn.mu while it waits.
func (c *Conn) waitQueueSpaceLocked(ctx context.Context, size int) error {
	for {
		if c.err != nil {
			return c.err
		}
		if c.hasQueueSpaceLocked(size) {
			return nil
		}
		if c.out.spaceFreed == nil {
			c.out.spaceFreed = make(chan struct{})
		}
		spaceFreed := c.out.spaceFreed
		c.mu.Unlock()
		var err error
		select {
		case <-spaceFreed:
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
func (c *Conn) sendControl(h *wire.Header, body []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.sendControlLocked(h, body)
}

func (c *Conn) sendControlLocked(h *wire.Header, body []byte) error {
	if len(c.out.buf) > c.opts.MaxQueue+MaxFrameBody {
		return ErrSlow
	}
	if c.err == nil {
		c.out.appendFrame(h, body, nil)
		c.wakeWriterLocked()
	}
	return nil
}

// refuse ends a call of the peer's with an error frame.
func (c *Conn) refuse(call uint64, code wire.ErrorCode, text string) error {
	return c.sendControl(&wire.Header{Kind: wire.KindError, Code: uint8(code), Call: call}, []byte(truncateText(text)))
}

// A batch is what is written at a time: frames, and after them chunks of one stream.
type batch struct {
	frames      []byte
	chunks      [][]byte      // the head of each, and its bytes where they lie
	headers     []byte        // room for the heads
	stream      *stream       // nil: there is no chunk
	start       time.Duration // since Conn.start: when it was taken, if there is one
	hasReplies  bool          // there are replies in it
	isRemainder bool          // frames is outbox.rest
}

// chunkParts is how many parts a chunk has in a batch: head, body and tail.
const chunkParts = 3

// take waits for something to write and puts it into b, with b's room reused.
// False: the connection has ended.
func (c *Conn) nextBatch(b *batch) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.err == nil && c.out.empty() {
		c.out.idle = true
		// Among very many it may be long until the writer gets its turn again.
		inFlight := c.calls.used + len(c.requests.calls)
		crowded := inFlight > 1 && inFlight <= maxCallsForYield
		if c.goaway.sent {
			c.wakeDrain()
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
	if b.isRemainder = len(o.unwritten) > 0; b.isRemainder {
		b.frames, o.unwritten = o.unwritten, nil
		b.hasReplies = o.writingReplyBytes > 0
		return true
	}
	if o.announce(maxActiveBytes(c.opts.MaxBody())); len(o.active) > 0 {
		o.advance(b, max(o.portion, c.opts.ChunkSize))
		b.stream.writing, b.start = true, time.Since(c.start)
	}
	if c.direct == nil { // what is no socket takes one piece better than several
		for _, part := range b.chunks {
			o.buf = append(o.buf, part...)
		}
		b.chunks = slices.Delete(b.chunks, 0, len(b.chunks))
	}
	b.frames = c.swapBufferLocked(b.frames[:0])
	b.hasReplies = o.writingReplyBytes > 0
	return true
}

// written notes that a batch is on its way, or never will be.
func (c *Conn) finishBatch(b *batch) {
	s, hasReplies := b.stream, b.hasReplies
	b.stream, b.hasReplies = nil, false
	if s == nil && !hasReplies {
		return
	}
	c.mu.Lock()
	if hasReplies {
		c.releaseBatchLocked()
	}
	if s == nil {
		c.mu.Unlock()
		return
	}
	s.writing = false
	c.out.portion = c.nextPortion(max(c.out.portion, c.opts.ChunkSize), time.Since(c.start)-b.start)
	if s.offset == s.size {
		close(s.done)
	}
	abandoned := s.abandoned
	c.mu.Unlock()
	if abandoned && s.free != nil {
		s.free()
	}
}

const (
	fastChunkWrite = time.Millisecond // how long it takes to write a chunk that the socket has room for
	maxBatchChunks = 5                // of a batch: a value of 1 MiB with its head
)

// nextPortion is the size of the portion after one that took so long to write. Fewer and larger ones cost less: each
// may wake the peer. Over a slow link small ones let what else is sent come in between.
func (c *Conn) nextPortion(size int, elapsed time.Duration) int {
	switch {
	case elapsed > fastChunkWrite*time.Duration(max(size/MaxFrameBody, 1)):
		return 0
	case c.direct == nil: // it is copied first
		return min(2*size, MaxFrameBody)
	default:
		return min(2*size, maxBatchChunks*MaxFrameBody)
	}
}

// leaveLocked ends waiting for a stream. It returns what is to be called now
// that nothing reads its body any more, if it is so.
func (s *stream) abandonLocked() (free func()) {
	if s.abandoned = s.writing; s.abandoned {
		return nil
	}
	return s.free
}

// takeLocked returns the batch that has gathered and begins the next.
func (c *Conn) swapBufferLocked(spare []byte) []byte {
	o := &c.out
	if len(o.patches) > 0 {
		now := time.Since(c.start)
		for i := range o.patches {
			patch := &o.patches[i]
			wire.PatchDeadline(o.buf[patch.offset:], patch.deadline-now)
		}
		clear(o.patches)
		o.patches = o.patches[:0]
	}
	buf := o.buf
	o.buf = spare
	o.writingReplyBytes, o.queuedReplyBytes = o.queuedReplyBytes, 0
	o.batch++
	o.packets = 0
	if o.spaceFreed != nil {
		close(o.spaceFreed)
		o.spaceFreed = nil
	}
	return buf
}

// maxDirect is the largest batch that is written by the goroutine that made it.
const maxDirectWrite = 64 << 10

// waitingCalls is how many other calls may be under way beside one that counts as alone: a client always has one that
// waits for the next view.
const backgroundCalls = 1

// flushLocked makes sure that what has gathered is written. complete says that
// nothing more is about to gather. When in addition the writer sleeps, it
// need not be woken: flushLocked gives the bytes to the socket itself, if that
// takes them without waiting. It unlocks Conn.mu meanwhile.
func (c *Conn) flushLocked(complete bool) {
	o := &c.out
	if !complete || c.direct == nil || !o.idle || len(o.buf) > maxDirectWrite || len(o.active) > 0 || len(o.queue) > 0 {
		c.wakeWriterLocked()
		return
	}
	// The writer sleeps on: idle is false, so that no goroutine wakes it.
	o.idle = false
	buf := c.swapBufferLocked(nil)
	c.mu.Unlock()
	rest := c.tryWrite(buf)
	c.traffic.bytesOut.Add(int64(max(len(buf)-len(rest), 0)))
	c.mu.Lock()
	if c.err != nil {
		return
	}
	if len(rest) > 0 {
		o.unwritten = rest
	} else {
		if o.writingReplyBytes > 0 {
			c.releaseBatchLocked()
		}
		if cap(buf) > maxRetainedBuffer || o.buf != nil {
			recycleBuffer(buf)
		} else {
			o.buf = buf[:0]
		}
	}
	o.idle = true
	if !o.empty() {
		c.wakeWriterLocked()
	} else if c.goaway.sent {
		c.wakeDrain()
	}
}

// writeNow gives frames to the socket without waiting, and returns what the socket has yet to get of them.
func (c *Conn) tryWrite(frames []byte) (rest []byte) {
	r, ok := c.nc.(*recordConn)
	if !ok {
		return frames[c.direct.write(frames):]
	}
	records := sealBuffers.Get().(*[]byte)
	defer sealBuffers.Put(records)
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
func (c *Conn) tryWriteBatch(b *batch) error {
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
func (c *Conn) writeLoop() {
	_, records := c.nc.(*recordConn) // of which a write cannot be taken up again
	socket := c.socket()
	var b batch
	var parts [1 + chunkParts][]byte
	var limit time.Time // the write deadline that is set
	for {
		if cap(b.frames) > maxRetainedBuffer {
			recycleBuffer(b.frames)
			b.frames = nil
		}
		if !c.nextBatch(&b) {
			return
		}
		var err error
		if len(b.chunks) > chunkParts && len(b.frames) <= maxWrite && !records && c.useRawSyscalls() {
			err = c.tryWriteBatch(&b)
		}
		// Of many frames a piece at a time: that some were taken is a sign of life.
		for frames := b.frames; err == nil && len(frames)+len(b.chunks) > 0; {
			// Setting a deadline costs: it is moved only when a quarter is gone.
			now := time.Now()
			c.traffic.writeStart.Store(max(int64(now.Sub(c.start)), 1))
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
			if b.isRemainder { // sealed already, and without chunks
				n, err = socket.Write(piece[0])
			} else {
				n, err = c.writeParts(socket, piece...)
			}
			clear(parts[:])
			c.traffic.bytesOut.Add(int64(n))
		}
		c.traffic.writeStart.Store(0)
		c.finishBatch(&b)
		if err != nil {
			c.Abort(fmt.Errorf("peercache: write: %w", err))
			return
		}
	}
}
