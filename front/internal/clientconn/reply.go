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
}

// Flush writes all pending replies to the connection and blocks until the
// writes have completed.
func (c *Conn) Flush() error {
	c.failed = cmp.Or(c.failed, c.stopWriter())
	c.writeNow(c.Out)
	if c.Out = c.Out[:0]; cap(c.Out) > MaxSmallBuffer {
		c.Out = nil
	}
	return c.failed
}

// writeNow writes b on the calling goroutine. The background writer must not be
// running.
func (c *Conn) writeNow(b []byte) {
	if c.failed == nil && len(b) > 0 {
		c.SetState(StateWriting)
		c.failed = c.write(b)
		c.SetState(StateWorking)
	}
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
	c.queue, c.writeErr = nil, nil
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
		c.queue, c.writeErr = make(chan []byte, maxQueuedWrites), make(chan error, 1)
		go c.writeLoop(c.queue, c.writeErr)
	}
	if c.failed != nil || len(c.queue) == cap(c.queue) || !c.Group.budget.TryAcquire(int64(len(chunk))) {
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
		c.Group.budget.Release(int64(len(chunk)))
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
// FinishRequest reports any error.
func (c *Conn) WriteValue(b []byte) {
	if len(b) < zeroCopyThreshold {
		if c.Out = append(c.Out, b...); len(c.Out) > writeChunkSize {
			c.flushAsync()
		}
		return
	}
	if pipelined := c.to > c.from; pipelined {
		if c.flushAsync(); c.enqueue(b) {
			return
		}
	}
	if c.Flush() == nil {
		c.failed = c.Reserve(len(b))
		c.writeNow(b)
	}
}
