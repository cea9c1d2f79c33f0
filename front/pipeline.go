package front

import (
	"bytes"
	"errors"
	"time"

	"github.com/peercache/peercache"
)

// This file batches pipelined Redis GET commands. When keys are stored on other
// members, reading all buffered GETs in one batch saves a network round trip
// per key. When keys are stored locally, reading them one at a time is faster.
// Each connection times a sample of its reads to choose between the two modes.

const (
	maxGetBatch      = 64 // maxGetBatch is the maximum number of GET commands in one batch.
	sampleInterval   = 16 // sampleInterval is the number of unbatched reads per timed read.
	minRemoteLatency = 10 * time.Microsecond
	// maxLocalReadTime is the longest that one local read is expected to take.
	// If n reads take longer than n*maxLocalReadTime + minRemoteLatency, they
	// are assumed to have used the network.
	maxLocalReadTime = 500 * time.Nanosecond
)

// A pipelineState tracks whether a connection's pipelined GET commands should
// be batched.
type pipelineState struct {
	reads  int
	remote bool // whether the last timed read seemed to use the network
}

// observe updates the estimate of whether the connection's keys are stored on
// other members. The arguments are a number of reads and their total duration.
func (a *pipelineState) observe(reads int, d time.Duration) {
	a.remote = d > minRemoteLatency+time.Duration(reads)*maxLocalReadTime
}

// redisGetPipelined handles a GET command that is followed by more buffered
// input. If recent reads were remote, it also consumes the GET commands that
// immediately follow and reads all the keys in one batch.
func (c *conn) redisGetPipelined(words [][]byte) error {
	if c.pipeline.reads++; !c.pipeline.remote {
		if c.pipeline.reads%sampleInterval != 1 {
			return c.redisGet(words)
		}
		start := time.Now()
		err := c.redisGet(words)
		c.pipeline.observe(1, time.Since(start))
		return err
	}
	names := []string{string(words[1])}
	for len(names) < maxGetBatch {
		key, size := peekGet(c.buffered())
		if size == 0 {
			break
		}
		c.from += size
		names = append(names, string(key))
	}
	start := time.Now()
	c.counters[requests].Add(int64(len(names) - 1))
	c.counters[gets].Add(int64(len(names)))
	items, err := c.server.getMany(c.server.state.ctx, names)
	c.pipeline.observe(len(names), time.Since(start))
	var keysErr *peercache.KeysError
	perKey := errors.As(err, &keysErr)
	for _, name := range names {
		keyErr := err
		if perKey {
			keyErr = keysErr.Errs[name]
		}
		it, ok := items[name]
		if err := c.replyItem(&it, ok, keyErr); err != nil {
			return err
		}
	}
	return nil
}

// peekGet parses a complete RESP-encoded GET command at the start of b. It
// returns the key and the encoded size of the command, or a size of 0 if b does
// not start with such a command.
func peekGet(b []byte) (key []byte, size int) {
	rest, ok := bytes.CutPrefix(b, []byte("*2\r\n$3\r\nGET\r\n$"))
	if !ok {
		if rest, ok = bytes.CutPrefix(b, []byte("*2\r\n$3\r\nget\r\n$")); !ok {
			return nil, 0
		}
	}
	digits, _, ok := bytes.Cut(rest[:min(len(rest), 8)], []byte("\r\n"))
	length, isNumber := parseInt(digits)
	if !ok || !isNumber || length < 0 {
		return nil, 0
	}
	from := len("*2\r\n$3\r\nGET\r\n$") + len(digits) + 2
	if size = from + int(length) + 2; len(b) < size {
		return nil, 0
	}
	return b[from : size-2], size
}
