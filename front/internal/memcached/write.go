package memcached

import (
	"bytes"
	"errors"
	"strconv"
	"sync"
	"time"

	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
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
	if rejection == "" && size > c.maxValue {
		c.Counters[clientconn.TooLarge].Add(1)
		rejection = replyTooLarge
	}
	if rejection == "" {
		if err := c.FillAtLeast(size + 2); errors.Is(err, clientconn.ErrNoBufferSpace) {
			rejection = replyOutOfMemory
		} else if err != nil {
			return nil, false, err
		}
	}
	if rejection != "" {
		c.writeLineUnless(noreply, rejection)
		return nil, false, c.Discard(0, size+2)
	}
	b := c.Buffered()[:size+2]
	c.Consume(len(b))
	if b[size] != '\r' || b[size+1] != '\n' {
		return nil, false, c.writeLineUnless(noreply, replyBadChunk)
	}
	return b[:size], true, nil
}

// handleStore handles the set, add, replace, append, prepend and cas commands.
func (c *conn) handleStore(words [][]byte) error {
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
	command := storeModes[string(words[0])]
	c.Counters[clientconn.Sets].Add(1)
	value, ok, err := c.readDataBlock(int(size), rejection, noreply)
	if err != nil || !ok {
		// The new value was too large to store, so delete the old value, which
		// is now stale.
		if command == storeSet && rejection == "" && int(size) > c.maxValue {
			c.RunQueued()
			c.db.Cache.Delete(c.Manager.Ctx, key)
		}
		return err
	}
	it := backend.Item{Value: value, Flags: uint32(flags)}
	if command == storeSet {
		c.Set(c.db, key, it, life, func(err error) {
			c.writeLineUnless(noreply, resultReply(err, true, "STORED", ""))
		})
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

var storeModes = map[string]storeMode{
	"set":     storeSet,
	"add":     storeAdd,
	"replace": storeReplace,
	"append":  storeAppend,
	"prepend": storePrepend,
	"cas":     storeCAS,
}

// store executes a conditional storage command and returns the reply line.
func (c *conn) store(mode storeMode, key string, it backend.Item, life backend.Lifetime, unique uint64) string {
	const stored, notStored = "STORED", "NOT_STORED"
	if mode == storeAdd && !life.Expired {
		added, err := c.db.Add(c.Manager.Ctx, map[string]backend.Item{key: it}, life)
		return resultReply(err, added, stored, notStored)
	}
	reply := stored
	_, _, err := c.db.Update(c.Manager.Ctx, key, func(entry *backend.Entry) backend.Mutation {
		reply = stored
		switch {
		case mode == storeCAS && !entry.Found:
			reply = replyNotFound
		case mode == storeCAS && entry.CASUnique != unique:
			reply = "EXISTS"
		case (mode == storeAdd) == entry.Found && mode != storeCAS:
			reply = notStored
		case mode == storeAppend || mode == storePrepend:
			if len(entry.Value)+len(it.Value) > c.maxValue {
				reply = notStored
				return backend.Mutation{}
			}
			return backend.Mutation{Action: backend.ReplaceKeepTTL, Item: concat(entry, it.Value, mode == storePrepend)}
		default:
			return backend.ReplaceWith(it, life)
		}
		return backend.Mutation{}
	})
	switch {
	case err != nil:
		return errorReply(err)
	case mode == storeCAS && reply == stored:
		c.Counters[clientconn.CASHits].Add(1)
	case mode == storeCAS && reply == replyNotFound:
		c.Counters[clientconn.CASMisses].Add(1)
	case mode == storeCAS:
		c.Counters[clientconn.CASMismatches].Add(1)
	}
	return reply
}

// concat returns the item in entry with the given bytes appended to its value. If
// the before argument is true, the bytes are prepended instead.
func concat(entry *backend.Entry, more []byte, before bool) backend.Item {
	first := entry.Value
	second := more
	if before {
		first = more
		second = entry.Value
	}
	value := make([]byte, 0, len(first)+len(second))
	return entry.WithValue(append(append(value, first...), second...))
}

// handleIncrDecr handles the incr and decr commands.
func (c *conn) handleIncrDecr(words [][]byte) error {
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
	entry, _, err := c.db.Update(c.Manager.Ctx, string(words[1]), func(entry *backend.Entry) backend.Mutation {
		number, isNumber = parseCounter(entry.Value)
		if !entry.Found || !isNumber {
			return backend.Mutation{}
		}
		number = applyDelta(number, delta, up)
		it := entry.WithValue(strconv.AppendUint(nil, number, 10))
		return backend.Mutation{Action: backend.ReplaceKeepTTL, Item: it}
	})
	c.recordIncrDecr(up, err == nil && entry.Found)
	if err == nil && entry.Found && !isNumber {
		return c.writeLineUnless(noreply, replyNotNumber)
	}
	return c.writeLineUnless(noreply, resultReply(err, entry.Found, strconv.FormatUint(number, 10), replyNotFound))
}

// recordIncrDecr updates the statistics for an increment or a decrement. The up
// argument is true for an increment.
func (c *conn) recordIncrDecr(up, hit bool) {
	all := clientconn.Decrs
	hits := clientconn.DecrHits
	if up {
		all = clientconn.Incrs
		hits = clientconn.IncrHits
	}
	c.Counters[all].Add(1)
	if hit {
		c.Counters[hits].Add(1)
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

// handleAuth handles every request from an unauthenticated memcached client. To
// authenticate, the client sends a "set" command with any key and the value
// "user password". All other commands are rejected.
func (c *conn) handleAuth() error {
	words := c.Words
	if len(words) < 5 || string(words[0]) != "set" {
		return c.writeLine("CLIENT_ERROR unauthenticated")
	}
	size, err := strconv.ParseUint(string(words[4]), 10, 31)
	if err != nil {
		return c.writeLine("CLIENT_ERROR unauthenticated")
	}
	rejection := ""
	if size > MaxLineLen {
		rejection = "CLIENT_ERROR auth token too long"
	}
	token, ok, err := c.readDataBlock(int(size), rejection, false)
	if err != nil || !ok {
		return err
	}
	c.Counters[clientconn.Auths].Add(1)
	_, password, ok := bytes.Cut(token, []byte(" "))
	switch {
	case !ok:
		return c.writeLine("CLIENT_ERROR bad authentication token format")
	case !c.Manager.CheckPassword(password):
		c.Counters[clientconn.AuthErrors].Add(1)
		return c.writeLine("CLIENT_ERROR authentication failure")
	default:
		c.Authenticated = true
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
func (c *conn) flushAfter(d time.Duration) error {
	c.flush.stop()
	if d == 0 {
		return c.db.Clear(c.Manager.Ctx)
	}
	c.flush.mu.Lock()
	defer c.flush.mu.Unlock()
	c.flush.pending = time.AfterFunc(d, func() {
		if err := c.db.Clear(c.Manager.Ctx); err != nil {
			c.Manager.Log.Warn("front: delayed flush_all failed", "err", err)
		}
	})
	return nil
}
