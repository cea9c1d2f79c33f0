package front

import (
	"bytes"
	"context"
	"errors"
	"strconv"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// maxDataLength is the largest data block length that a storage command may
// declare. A block that is within this limit but exceeds Server.MaxValueBytes
// is read and discarded.
const maxDataLength = 1<<31 - 3

// readDataBlock reads the data block of a storage command, which consists of
// size bytes and a trailing CRLF. The returned value points into the read
// buffer and is valid until the next read.
//
// A caller that has already rejected the command passes its error reply as
// rejection. In that case, or if the block is too large or malformed,
// readDataBlock writes an error reply, discards the block and returns false.
// The connection remains usable unless err is not nil.
func (c *conn) readDataBlock(size int, rejection string, noreply bool) (value []byte, ok bool, err error) {
	if rejection == "" && size > c.server.maxValue() {
		c.counters[tooLarge].Add(1)
		rejection = replyTooLarge
	}
	if rejection == "" {
		if err := c.fillAtLeast(size + 2); errors.Is(err, errNoBufferSpace) {
			rejection = replyOutOfMemory
		} else if err != nil {
			return nil, false, err
		}
	}
	if rejection != "" {
		c.writeLineUnless(noreply, rejection)
		return nil, false, c.discard(size + 2)
	}
	b := c.buffered()[:size+2]
	c.from += len(b)
	if b[size] != '\r' || b[size+1] != '\n' {
		return nil, false, c.writeLineUnless(noreply, replyBadChunk)
	}
	return b[:size], true, nil
}

// mcStore handles the set, add, replace, append, prepend and cas commands.
func (c *conn) mcStore(words [][]byte) error {
	isCAS := string(words[0]) == "cas"
	count := 5
	if isCAS {
		count = 6
	}
	if len(words) < count || len(words) > count+1 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	size, err := strconv.ParseInt(string(words[4]), 10, 64)
	if err != nil || size < 0 || size > maxDataLength {
		return c.writeLineUnless(noreply, replyBadFormat)
	}
	// Like memcached, accept 64-bit flags and keep only the low 32 bits.
	flags, flagsErr := strconv.ParseUint(string(words[2]), 10, 64)
	life, ok := parseLifetime(words[3])
	var unique uint64
	if isCAS {
		unique, err = strconv.ParseUint(string(words[5]), 10, 64)
	}
	rejection := ""
	if flagsErr != nil || err != nil || !ok || len(words[1]) > maxKeyLen {
		rejection = replyBadFormat
	}
	key := string(words[1])
	// Look up the command now, because the next read invalidates the words
	// slice.
	command := memcachedStores[string(words[0])]
	c.counters[sets].Add(1)
	value, ok, err := c.readDataBlock(int(size), rejection, noreply)
	if err != nil || !ok {
		// The new value was too large to store, so delete the old value, which
		// is now stale.
		if command == storeSet && rejection == "" && int(size) > c.server.maxValue() {
			c.runQueuedSets()
			c.server.Cache.Delete(c.server.state.ctx, key)
		}
		return err
	}
	it := Item{Value: value, Flags: uint32(flags)}
	reply := func(c *conn, err error) { c.writeLineUnless(noreply, resultReply(err, true, "STORED", "")) }
	if command == storeSet && c.queueSet(key, it, life, reply) {
		return nil
	}
	return c.writeLineUnless(noreply, c.store(command, key, it, life, unique))
}

// A storeMode identifies one of memcached's storage commands.
type storeMode int

const (
	storeSet storeMode = iota + 1
	storeAdd
	storeReplace
	storeAppend
	storePrepend
	storeCAS
)

var memcachedStores = map[string]storeMode{
	"set":     storeSet,
	"add":     storeAdd,
	"replace": storeReplace,
	"append":  storeAppend,
	"prepend": storePrepend,
	"cas":     storeCAS,
}

// store executes a storage command and returns the reply line.
func (c *conn) store(mode storeMode, key string, it Item, life lifetime, unique uint64) string {
	s := c.server
	const stored, notStored = "STORED", "NOT_STORED"
	if mode == storeSet {
		return resultReply(s.set(s.state.ctx, key, it, life), true, stored, "")
	}
	if mode == storeAdd && !life.expired {
		err := s.set(s.state.ctx, key, it, life, peercache.IfAbsent())
		if errors.Is(err, peercache.ErrConflict) {
			return notStored
		}
		return resultReply(err, true, stored, "")
	}
	reply := stored
	_, _, err := s.update(s.state.ctx, key, func(h *keyState) mutation {
		reply = stored
		switch {
		case mode == storeCAS && !h.found:
			reply = replyNotFound
		case mode == storeCAS && h.casUnique != unique:
			reply = "EXISTS"
		case (mode == storeAdd) == h.found && mode != storeCAS:
			reply = notStored
		case mode == storeAppend || mode == storePrepend:
			if len(h.Value)+len(it.Value) > s.maxValue() {
				reply = notStored
				return mutation{}
			}
			return mutation{kind: mutSetKeepTTL, item: concat(h, it.Value, mode == storePrepend)}
		default:
			return mutation{mutSet, it, life}
		}
		return mutation{}
	})
	switch {
	case err != nil:
		return errorReply(err)
	case mode == storeCAS && reply == stored:
		c.counters[casHits].Add(1)
	case mode == storeCAS && reply == replyNotFound:
		c.counters[casMisses].Add(1)
	case mode == storeCAS:
		c.counters[casMismatches].Add(1)
	}
	return reply
}

// concat returns the item in h with the given bytes appended to its value. If
// the before argument is true, the bytes are prepended instead.
func concat(h *keyState, more []byte, before bool) Item {
	first, second := h.Value, more
	if before {
		first, second = more, h.Value
	}
	value := make([]byte, 0, len(first)+len(second))
	return h.withValue(append(append(value, first...), second...))
}

// withValue returns a new item that has the given value and keeps the client
// flags of the item in h. The leaseStale and leaseWon bits and any explicit CAS
// unique are not carried over.
func (h *keyState) withValue(value []byte) Item {
	return Item{Value: value, Flags: h.Flags, lease: lease{state: h.lease.state & leaseBinary}}
}

// mcIncrDecr handles the incr and decr commands.
func (c *conn) mcIncrDecr(words [][]byte) error {
	if len(words) < 3 || len(words) > 4 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	up := string(words[0]) == "incr"
	delta, err := strconv.ParseUint(string(words[2]), 10, 64)
	switch {
	case len(words[1]) > maxKeyLen:
		return c.writeLineUnless(noreply, replyBadFormat)
	case err != nil:
		return c.writeLineUnless(noreply, "CLIENT_ERROR invalid numeric delta argument")
	}
	var number uint64
	var isNumber bool
	h, _, err := c.server.update(c.server.state.ctx, string(words[1]), func(h *keyState) mutation {
		if number, isNumber = parseCounter(h.Value); !h.found || !isNumber {
			return mutation{}
		}
		number = applyDelta(number, delta, up)
		return mutation{kind: mutSetKeepTTL, item: h.withValue(strconv.AppendUint(nil, number, 10))}
	})
	c.recordIncrDecr(up, err == nil && h.found)
	if err == nil && h.found && !isNumber {
		return c.writeLineUnless(noreply, replyNotNumber)
	}
	return c.writeLineUnless(noreply, resultReply(err, h.found, strconv.FormatUint(number, 10), replyNotFound))
}

// recordIncrDecr updates the statistics for an increment or a decrement. The up
// argument is true for an increment.
func (c *conn) recordIncrDecr(up, hit bool) {
	all, hits := decrs, decrHits
	if up {
		all, hits = incrs, incrHits
	}
	c.counters[all].Add(1)
	if hit {
		c.counters[hits].Add(1)
	}
}

// applyDelta returns number+delta if the up argument is true, and number-delta
// otherwise. As in memcached, an increment wraps around on overflow and a
// decrement stops at 0.
func applyDelta(number, delta uint64, up bool) uint64 {
	switch {
	case up:
		return number + delta
	case delta > number:
		return 0
	default:
		return number - delta
	}
}

// parseCounter parses a stored value as an unsigned 64-bit decimal number.
func parseCounter(value []byte) (uint64, bool) {
	if len(value) > 20 {
		return 0, false
	}
	number, err := strconv.ParseUint(string(bytes.TrimSpace(value)), 10, 64)
	return number, err == nil
}

// mcAuth handles every request from an unauthenticated memcached client. To
// authenticate, the client sends a "set" command with any key and the value
// "user password". All other commands are rejected.
func (c *conn) mcAuth() error {
	words := c.words
	if len(words) < 5 || string(words[0]) != "set" {
		return c.writeLine("CLIENT_ERROR unauthenticated")
	}
	size, err := strconv.ParseUint(string(words[4]), 10, 31)
	if err != nil {
		return c.writeLine("CLIENT_ERROR unauthenticated")
	}
	rejection := ""
	if size > maxLineLen {
		rejection = "CLIENT_ERROR auth token too long"
	}
	token, ok, err := c.readDataBlock(int(size), rejection, false)
	if err != nil || !ok {
		return err
	}
	c.counters[auths].Add(1)
	_, password, ok := bytes.Cut(token, []byte(" "))
	switch {
	case !ok:
		return c.writeLine("CLIENT_ERROR bad authentication token format")
	case !c.server.checkPassword(password):
		c.counters[authErrors].Add(1)
		return c.writeLine("CLIENT_ERROR authentication failure")
	default:
		c.authenticated = true
		return c.writeLine("STORED")
	}
}

// A flushTimer holds the timer of a delayed flush_all command. A new flush_all
// cancels the pending flush.
type flushTimer struct {
	mu      sync.Mutex
	pending *time.Timer // guarded by mu
}

func (t *flushTimer) stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.pending != nil {
		t.pending.Stop()
		t.pending = nil
	}
}

// flushAfter clears the cache after the delay d, or immediately if d is 0. It
// cancels any flush that is still pending.
func (s *Server) flushAfter(d time.Duration) error {
	s.state.flush.stop()
	if d == 0 {
		return s.clear(s.state.ctx)
	}
	s.state.flush.mu.Lock()
	defer s.state.flush.mu.Unlock()
	s.state.flush.pending = time.AfterFunc(d, func() {
		if err := s.clear(s.state.ctx); err != nil {
			s.log().Warn("front: delayed flush_all failed", "err", err)
		}
	})
	return nil
}

func (s *Server) clear(ctx context.Context) error { return ignorePartialWrite(s.Cache.Clear(ctx)) }
