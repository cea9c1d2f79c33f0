package front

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
	out      []byte      // replies that have not been sent or queued yet
	queue    chan []byte // input of writeLoop, or nil if it is not running
	writeErr chan error  // receives the result of writeLoop
}

// flush writes all pending replies to the connection and blocks until the
// writes have completed.
func (c *conn) flush() error {
	if err := c.stopWriter(); err != nil || len(c.out) == 0 {
		return err
	}
	c.state.set(stateWriting)
	err := c.write(c.out)
	c.state.set(stateWorking)
	if c.out = c.out[:0]; cap(c.out) > maxSmallBuffer {
		c.out = nil
	}
	return err
}

// stopWriter waits for the background writer, if there is one, to drain its
// queue and exit. It returns the writer's first error.
func (c *conn) stopWriter() error {
	if c.queue == nil {
		return nil
	}
	close(c.queue)
	c.state.set(stateWriting)
	err := <-c.writeErr
	c.state.set(stateWorking)
	c.queue, c.writeErr = nil, nil
	return err
}

// flushAsync hands the pending replies to the background writer. If they cannot
// be queued, it flushes them synchronously.
func (c *conn) flushAsync() error {
	if !c.enqueue(c.out) {
		return c.flush()
	}
	c.out = nil
	return nil
}

// enqueue queues chunk for the background writer, which it starts if necessary.
// It returns false if the queue is full or the server's buffer budget is
// exhausted.
func (c *conn) enqueue(chunk []byte) bool {
	if c.queue == nil {
		c.queue, c.writeErr = make(chan []byte, maxQueuedWrites), make(chan error, 1)
		go c.writeLoop(c.queue, c.writeErr)
	}
	if len(c.queue) == cap(c.queue) || !c.server.state.budget.TryAcquire(int64(len(chunk))) {
		return false
	}
	c.queue <- chunk
	return true
}

// writeLoop is the background writer. It writes each chunk to the connection
// and releases the chunk's share of the buffer budget. Once the chunks channel
// is closed, it sends the first write error, or nil, on the result channel.
func (c *conn) writeLoop(chunks <-chan []byte, result chan<- error) {
	var err error
	for chunk := range chunks {
		if err == nil {
			err = c.write(chunk)
		}
		c.server.state.budget.Release(int64(len(chunk)))
	}
	result <- err
}

// write writes b to the connection in chunks and records the progress after
// each chunk.
func (c *conn) write(b []byte) error {
	for len(b) > 0 {
		n, err := c.net.Write(b[:min(len(b), writeChunkSize)])
		c.markActive()
		c.counters[bytesWritten].Add(int64(n))
		if err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}

// writeValue adds b to the pending replies. Large values are sent without being
// copied, so the caller must not modify b afterwards.
func (c *conn) writeValue(b []byte) error {
	if len(b) < zeroCopyThreshold {
		c.out = append(c.out, b...)
		return nil
	}
	if pipelined := c.to > c.from; pipelined && (len(c.out) == 0 || c.flushAsync() == nil) && c.enqueue(b) {
		return nil
	}
	if err := c.reserve(len(b)); err != nil {
		return err
	}
	if err := c.flush(); err != nil {
		return err
	}
	c.state.set(stateWriting)
	defer c.state.set(stateWorking)
	return c.write(b)
}
