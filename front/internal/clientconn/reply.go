package clientconn

import "cmp"

const (
	// flushThreshold is a size in bytes. Once the pending replies exceed it,
	// they are sent in the background while the connection serves further
	// requests.
	flushThreshold = 32 << 10
	// zeroCopyThreshold is a size in bytes. Values of at least this size are
	// sent directly instead of being copied into the reply buffer.
	zeroCopyThreshold = 16 << 10
	// writeChunkSize is the maximum number of bytes per write to the
	// connection. Each completed write restarts the stall timeout.
	writeChunkSize = 256 << 10
	// maxQueuedWrites is the maximum number of buffers queued for a client that
	// reads its replies slowly.
	maxQueuedWrites = 1 << 10
)

// A replyWriter buffers the replies to a client and normally flushes them once
// all buffered requests have been served. A large backlog of replies is instead
// sent by a background goroutine, while the connection continues to serve
// requests. A blocking write could deadlock, because a pipelining client might
// not read any reply until it has sent all its requests.
type replyWriter struct {
	Out      []byte      // replies that have not been sent or queued yet
	failed   error       // first write error; later replies are dropped
	queue    chan []byte // input of writeLoop, or nil if it is not running
	writeErr chan error  // receives the result of writeLoop

	replyReserved int64 // bytes of the buffer budget used by the current reply
}

// ReserveReply reserves size bytes of the server's buffer budget for the current
// reply, and reports whether it did. It never waits, because the reply is already
// in memory. If it fails, the caller must drop the reply.
func (c *Conn) ReserveReply(size int) bool {
	want := int64(size) - c.replyReserved
	if size <= MaxSmallBuffer || want <= 0 {
		return true
	}
	if !c.Manager.budget.TryAcquire(want) {
		return false
	}
	c.replyReserved += want
	return true
}

// Fetch calls read, which returns the data for a reply and its size in bytes, and
// reserves space for the data. If there is no space, Fetch drops the data, waits
// for space and calls read again. It returns ErrNoBufferSpace after
// budgetTimeout, or if the second result is larger and does not fit.
func Fetch[T any](c *Conn, read func() (T, int, error)) (none T, _ error) {
	for retried := false; ; retried = true {
		data, size, err := read()
		if err != nil {
			return none, err
		}
		if c.ReserveReply(size) {
			return data, nil
		}
		if retried || c.Manager.acquire(int64(size)) != nil {
			return none, ErrNoBufferSpace
		}
		c.replyReserved += int64(size)
	}
}

// finishReply starts sending the pending replies if they exceed flushThreshold,
// and releases the reservation for the current reply.
func (c *Conn) finishReply() {
	if len(c.Out) > flushThreshold {
		c.flushAsync()
	}
	c.releaseReply()
}

func (c *Conn) releaseReply() {
	if c.replyReserved > 0 {
		c.Manager.budget.Release(c.replyReserved)
		c.replyReserved = 0
	}
}

// Flush writes all pending replies to the connection and blocks until the
// writes have completed.
func (c *Conn) Flush() error {
	c.failed = cmp.Or(c.failed, c.stopWriter())
	c.WriteNow(c.Out)
	c.Out = c.Out[:0]
	if cap(c.Out) > MaxSmallBuffer {
		c.Out = nil
	}
	return c.failed
}

// WriteNow writes b on the calling goroutine, under the stall timeout, and returns
// the connection's first write error. The background writer must not be running.
func (c *Conn) WriteNow(b []byte) error {
	if c.failed == nil && len(b) > 0 {
		defer c.SetState(c.State())
		c.MarkActive()
		c.SetState(StateWriting)
		c.failed = c.write(b)
	}
	return c.failed
}

// stopWriter waits for the background writer, if there is one, to drain its
// queue and exit. It returns the writer's first error.
func (c *Conn) stopWriter() error {
	if c.queue == nil {
		return nil
	}
	close(c.queue)
	c.SetState(StateWriting)
	err := <-c.writeErr
	c.SetState(StateWorking)
	c.queue = nil
	c.writeErr = nil
	return err
}

// flushAsync hands the pending replies to the background writer. If they cannot
// be queued, it flushes them synchronously.
func (c *Conn) flushAsync() {
	if c.enqueue(c.Out) {
		c.Out = nil
	} else {
		c.Flush()
	}
}

// enqueue queues chunk for the background writer, which it starts if necessary.
// It returns false if a write has failed, the queue is full or the server's
// buffer budget is exhausted.
func (c *Conn) enqueue(chunk []byte) bool {
	if c.queue == nil {
		c.queue = make(chan []byte, maxQueuedWrites)
		c.writeErr = make(chan error, 1)
		go c.writeLoop(c.queue, c.writeErr)
	}
	if c.failed != nil || len(c.queue) == cap(c.queue) || !c.Manager.tryAcquireSpare(cap(chunk)) {
		return false
	}
	c.queue <- chunk
	return true
}

// writeLoop is the background writer. It writes each chunk to the connection
// and releases the chunk's share of the buffer budget. Once the chunks channel
// is closed, it sends the first write error, or nil, on the result channel.
func (c *Conn) writeLoop(chunks <-chan []byte, result chan<- error) {
	var err error
	for chunk := range chunks {
		if err == nil {
			err = c.write(chunk)
		}
		c.Manager.releaseSpare(cap(chunk))
	}
	result <- err
}

// write writes b to the connection in chunks and records the progress after
// each chunk.
func (c *Conn) write(b []byte) error {
	for len(b) > 0 {
		n, err := c.Net.Write(b[:min(len(b), writeChunkSize)])
		c.MarkActive()
		c.Counters[BytesWritten].Add(int64(n))
		if err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}

// WriteValue adds b to the pending replies. Large values are sent without being
// copied, so the caller must not modify b afterwards. The next call of Flush or
// FinishRequest reports any error. The caller must have reserved space for the
// whole reply with ReserveReply or Fetch.
func (c *Conn) WriteValue(b []byte) {
	if len(b) < zeroCopyThreshold {
		c.Out = append(c.Out, b...)
		if len(c.Out) > writeChunkSize {
			c.flushAsync()
		}
		return
	}
	if pipelined := c.to > c.from; pipelined {
		c.flushAsync()
		if c.enqueue(b) {
			return
		}
	}
	if c.Flush() == nil {
		c.WriteNow(b)
	}
}
