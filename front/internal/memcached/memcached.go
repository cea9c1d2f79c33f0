// Package memcached implements the memcached text protocol, as specified in
// doc/protocol.txt of memcached 1.6. Reply texts match memcached's byte for byte.
package memcached

import (
	"bytes"
	"errors"
	"strconv"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
)

const (
	// version is the memcached release that the server emulates.
	version   = "1.6.18"
	maxKeyLen = 250 // maxKeyLen is the maximum length of a memcached key in bytes.
	// MaxLineLen is the maximum length of a command line in bytes. The "get"
	// and "gets" commands, which can list many keys, are limited by
	// maxGetLineLen instead.
	MaxLineLen    = 2 << 10
	maxGetLineLen = 1 << 20
	// maxRelativeExpiry is the largest expiration time that memcached treats as
	// a duration. Larger values are Unix timestamps.
	maxRelativeExpiry = 30 * 24 * time.Hour
)

// Replies that are shared by several memcached commands.
const (
	replyError       = "ERROR"
	replyBadFormat   = "CLIENT_ERROR bad command line format"
	replyBadChunk    = "CLIENT_ERROR bad data chunk"
	replyBadExptime  = "CLIENT_ERROR invalid exptime argument"
	replyNotNumber   = "CLIENT_ERROR cannot increment or decrement non-numeric value"
	replyTooLarge    = "SERVER_ERROR object too large for cache"
	replyOutOfMemory = "SERVER_ERROR out of memory storing object"
	replyNotFound    = "NOT_FOUND"
)

// commands maps each memcached command name to its handler. The
// handler receives the words of the command line, starting with the name.
var commands = map[string]func(c *conn, words [][]byte) error{
	"get":       func(c *conn, words [][]byte) error { return c.handleGet(words[1:], false) },
	"gets":      func(c *conn, words [][]byte) error { return c.handleGet(words[1:], true) },
	"gat":       func(c *conn, words [][]byte) error { return c.handleGetAndTouch(words[1:], false) },
	"gats":      func(c *conn, words [][]byte) error { return c.handleGetAndTouch(words[1:], true) },
	"set":       (*conn).handleStore,
	"add":       (*conn).handleStore,
	"replace":   (*conn).handleStore,
	"append":    (*conn).handleStore,
	"prepend":   (*conn).handleStore,
	"cas":       (*conn).handleStore,
	"delete":    (*conn).handleDelete,
	"incr":      (*conn).handleIncrDecr,
	"decr":      (*conn).handleIncrDecr,
	"touch":     (*conn).handleTouch,
	"flush_all": (*conn).handleFlush,
	"stats":     (*conn).handleStats,
	"version":   func(c *conn, _ [][]byte) error { return c.writeLine("VERSION " + version) },
	"verbosity": (*conn).handleVerbosity,
	"quit":      func(*conn, [][]byte) error { return clientconn.ErrQuit },
	"mn":        func(c *conn, _ [][]byte) error { return c.writeLine("MN") },
	"mg":        (*conn).metaGet,
	"ms":        (*conn).metaSet,
	"md":        (*conn).metaDelete,
	"ma":        (*conn).metaArithmetic,
	"me":        (*conn).metaDebug,
}

// IsCommand reports whether word is the name of a memcached command.
func IsCommand(word []byte) bool { return commands[string(word)] != nil }

// A Handler serves the memcached connections of one server. It is safe for
// concurrent use.
type Handler struct {
	db       *backend.DB
	maxValue int
	flush    flushTimer
}

// NewHandler returns a handler that stores values of up to maxValue bytes in db.
func NewHandler(db *backend.DB, maxValue int) *Handler { return &Handler{db: db, maxValue: maxValue} }

// Stop cancels a delayed flush_all command.
func (h *Handler) Stop() { h.flush.stop() }

// A conn is a connection from a memcached client.
type conn struct {
	*clientconn.Conn
	*Handler
	wordBuf []byte // backing array for the copies made by copyWords
}

// Serve handles requests until the connection ends, and returns the reason.
func (h *Handler) Serve(client *clientconn.Conn) error {
	c := &conn{Conn: client, Handler: h}
	for {
		if len(c.Buffered()) == 0 {
			if err := c.Fill(clientconn.StateIdle); err != nil {
				return err
			}
		}
		line, err := c.readLine()
		if err != nil {
			c.RunQueued()
			return err
		}
		c.Counters[clientconn.Requests].Add(1)
		c.Words = splitWords(c.Words[:0], line)
		if !mayQueue(c.Words) {
			c.RunQueued()
		}
		if !c.Authenticated {
			err = c.handleAuth()
		} else if run := c.command(); run == nil && clientconn.IsHTTPRequestLine(line) {
			return clientconn.ErrQuit
		} else if run == nil {
			err = c.writeLine(replyError)
		} else {
			err = run(c, c.Words)
		}
		if err != nil {
			return err
		}
		if err := c.FinishRequest(); err != nil {
			return err
		}
	}
}

// mayQueue reports whether a request may become part of a pipelined batch.
func mayQueue(words [][]byte) bool {
	return (len(words) > 0 && string(words[0]) == "set") || (len(words) == 2 && string(words[0]) == "get")
}

// command returns the handler for the current request, or nil if the
// command is unknown.
func (c *conn) command() func(*conn, [][]byte) error {
	if len(c.Words) == 0 {
		return nil
	}
	return commands[string(c.Words[0])]
}

// readLine reads and consumes one command line. The line may be longer
// than MaxLineLen only if it is a "get" or "gets" command from an authenticated
// client.
func (c *conn) readLine() ([]byte, error) {
	end, next, err := c.FindLine(0, MaxLineLen, clientconn.StateReading)
	if errors.Is(err, clientconn.ErrLineTooLong) && c.Authenticated {
		start := bytes.TrimLeft(c.Buffered(), " ")
		isGet := bytes.HasPrefix(start, []byte("get ")) || bytes.HasPrefix(start, []byte("gets "))
		if !isGet || len(c.Buffered())-len(start) > 100 {
			return nil, err
		}
		end, next, err = c.FindLine(0, maxGetLineLen, clientconn.StateReading)
	}
	if err != nil {
		return nil, err
	}
	line := c.Buffered()[:end]
	c.Consume(next)
	return line, nil
}

// splitWords appends the space-separated words of line to words.
func splitWords(words [][]byte, line []byte) [][]byte {
	for {
		for len(line) > 0 && line[0] == ' ' {
			line = line[1:]
		}
		if len(line) == 0 {
			return words
		}
		i := bytes.IndexByte(line, ' ')
		if i < 0 {
			return append(words, line)
		}
		words = append(words, line[:i])
		line = line[i:]
	}
}

// copyWords copies the words of the current request out of the read buffer, so
// that they remain valid after the next read.
func (c *conn) copyWords() [][]byte {
	size := 0
	for _, w := range c.Words {
		size += len(w)
	}
	c.wordBuf = append(c.wordBuf[:0], make([]byte, size)...)[:0]
	for i, w := range c.Words {
		at := len(c.wordBuf)
		c.wordBuf = append(c.wordBuf, w...)
		c.Words[i] = c.wordBuf[at:len(c.wordBuf):len(c.wordBuf)]
	}
	return c.Words
}

// writeLine appends line and a CRLF to the pending replies, after the replies to
// any queued requests. It always returns nil.
func (c *conn) writeLine(line string) error {
	c.RunQueued()
	c.Out = append(append(c.Out, line...), '\r', '\n')
	return nil
}

// writeLineUnless is like writeLine, but does nothing if noreply is set.
func (c *conn) writeLineUnless(noreply bool, line string) error {
	if noreply {
		return nil
	}
	return c.writeLine(line)
}

// errorReply converts a cache error to a memcached SERVER_ERROR reply.
func errorReply(err error) string {
	if errors.Is(err, peercache.ErrTooLarge) {
		return replyTooLarge
	}
	return "SERVER_ERROR " + backend.OneLine(err)
}

// isNoReply reports whether the last word of a request is "noreply".
func isNoReply(words [][]byte) bool { return string(words[len(words)-1]) == "noreply" }

// handleGet handles the memcached commands "get" and "gets". If the unique argument
// is true, the reply includes each item's CAS unique (its compare-and-swap
// token).
func (c *conn) handleGet(keys [][]byte, unique bool) error {
	if len(keys) == 0 {
		return c.writeLine(replyError)
	}
	for _, key := range keys {
		if len(key) > maxKeyLen {
			return c.writeLine(replyBadFormat)
		}
	}
	c.Counters[clientconn.Gets].Add(int64(len(keys)))
	if len(keys) == 1 && !unique {
		c.Get(c.db, string(keys[0]), c)
		return nil
	}
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = string(key)
	}
	if unique {
		return c.handleGets(names)
	}
	items, err := c.FetchItems(c.Manager.Ctx, c.db, names)
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	for _, key := range names {
		if it, ok := items[key]; ok {
			c.writeItem(key, &it, nil)
		}
	}
	return c.writeLine("END")
}

// ReplyToGet implements clientconn.GetReplier.
func (c *conn) ReplyToGet(key string, it backend.Item, found bool, err error) {
	if found {
		c.writeItem(key, &it, nil)
	}
	c.writeLine(resultReply(err, true, "END", ""))
}

// handleGets handles the memcached command "gets", which needs each entry's
// version to compute the entry's compare-and-swap token.
func (c *conn) handleGets(keys []string) error {
	entries, err := clientconn.Fetch(c.Conn, func() (entryMap, int, error) { return c.readEntries(keys) })
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	for _, key := range keys {
		e, ok := entries[key]
		if !ok {
			continue
		}
		c.db.RecordRead(key)
		unique := backend.CASUniqueOf(&e.Value, e.Version)
		c.writeItem(key, &e.Value, &unique)
	}
	return c.writeLine("END")
}

type entryMap = map[string]peercache.Entry[backend.Item]

// readEntries returns the entries of keys and their approximate size in bytes.
func (c *conn) readEntries(keys []string) (entries entryMap, size int, err error) {
	var loaded map[string]backend.Item
	if c.db.ReadThrough { // Load missing keys first, because LookupEntries never loads.
		if loaded, err = c.db.GetMany(c.Manager.Ctx, keys); err != nil {
			return nil, 0, err
		}
	}
	if entries, err = c.db.Cache.LookupEntries(c.Manager.Ctx, keys); err != nil {
		return nil, 0, err
	}
	for key, it := range loaded {
		if _, ok := entries[key]; !ok { // The item may be a stale fallback, which has no version.
			entries[key] = peercache.Entry[backend.Item]{Value: it}
		}
	}
	for _, key := range keys {
		size += len(entries[key].Value.Value)
	}
	return entries, size + clientconn.ReplySize(keys, nil), nil
}

// writeItem writes a VALUE reply for an item. If the unique argument is not
// nil, the reply includes it as the item's compare-and-swap token.
func (c *conn) writeItem(key string, it *backend.Item, unique *uint64) {
	c.Counters[clientconn.GetHits].Add(1)
	c.Out = append(append(c.Out, "VALUE "...), key...)
	c.Out = strconv.AppendUint(append(c.Out, ' '), uint64(it.Flags), 10)
	c.Out = strconv.AppendInt(append(c.Out, ' '), int64(len(it.Value)), 10)
	if unique != nil {
		c.Out = strconv.AppendUint(append(c.Out, ' '), *unique, 10)
	}
	c.Out = append(c.Out, '\r', '\n')
	c.WriteValue(it.Value)
	c.Out = append(c.Out, '\r', '\n')
}

// handleGetAndTouch handles memcached's get-and-touch commands, "gat" and "gats".
func (c *conn) handleGetAndTouch(words [][]byte, unique bool) error {
	if len(words) == 0 {
		return c.writeLine(replyError)
	}
	life, ok := parseLifetime(words[0])
	if !ok {
		return c.writeLine(replyBadExptime)
	}
	for _, key := range words[1:] {
		if len(key) > maxKeyLen {
			return c.writeLine(replyBadFormat)
		}
	}
	c.Counters[clientconn.Gets].Add(int64(len(words) - 1))
	for _, word := range words[1:] {
		key := string(word)
		entry, err := c.touch(key, life)
		if err != nil {
			return c.writeLine(errorReply(err))
		}
		if !entry.Found {
			continue
		}
		if !c.ReserveReply(len(c.Out) + len(entry.Item.Value)) {
			return c.writeLine(errorReply(clientconn.ErrNoBufferSpace))
		}
		var casUnique *uint64
		if unique {
			casUnique = &entry.CASUnique
		}
		c.writeItem(key, &entry.Item, casUnique)
	}
	return c.writeLine("END")
}

// touch changes the expiry of an item. As in memcached, the item keeps its CAS
// unique.
func (c *conn) touch(key string, life backend.Lifetime) (backend.Entry, error) {
	c.Counters[clientconn.Touches].Add(1)
	entry, _, err := c.db.Update(c.Manager.Ctx, key, func(entry *backend.Entry) backend.Mutation {
		it := entry.Item
		it.Lease.CASUnique = entry.CASUnique
		if !entry.Found {
			return backend.Mutation{}
		}
		return backend.ReplaceWith(it, life)
	})
	if err == nil && entry.Found {
		c.Counters[clientconn.TouchHits].Add(1)
		c.db.RecordRead(key)
	}
	return entry, err
}

// handleTouch handles the touch command.
func (c *conn) handleTouch(words [][]byte) error {
	if len(words) < 3 || len(words) > 4 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	life, ok := parseLifetime(words[2])
	switch {
	case len(words[1]) > maxKeyLen:
		return c.writeLineUnless(noreply, replyBadFormat)
	case !ok:
		return c.writeLineUnless(noreply, replyBadExptime)
	}
	entry, err := c.touch(string(words[1]), life)
	return c.writeLineUnless(noreply, resultReply(err, entry.Found, "TOUCHED", replyNotFound))
}

// resultReply chooses the reply line for a command. If err is not nil, it
// returns an error reply. Otherwise it returns the "yes" argument if ok is true
// and the "no" argument if ok is false.
func resultReply(err error, ok bool, yes, no string) string {
	switch {
	case err != nil:
		return errorReply(err)
	case ok:
		return yes
	default:
		return no
	}
}

// parseLifetime parses a memcached expiration time and reports whether it is a
// valid integer.
func parseLifetime(word []byte) (backend.Lifetime, bool) {
	seconds, err := strconv.ParseInt(string(word), 10, 64)
	if err != nil {
		return backend.Lifetime{}, false
	}
	// Like memcached, keep only the low 32 bits. Clients based on libmemcached send
	// -1 as 4294967295.
	return lifetimeOf(int64(int32(seconds))), true
}

// lifetimeOf converts a memcached expiration time to a lifetime. Zero means no
// expiry, and a negative value means already expired. Values up to 30 days are
// durations in seconds, and larger values are Unix timestamps.
func lifetimeOf(seconds int64) backend.Lifetime {
	switch {
	case seconds == 0:
		return backend.Lifetime{}
	case seconds < 0:
		return backend.Lifetime{Expired: true}
	case seconds <= int64(maxRelativeExpiry/time.Second):
		return backend.Lifetime{TTL: time.Duration(seconds) * time.Second}
	default:
		date := time.Unix(seconds, 0)
		left := time.Until(date)
		return backend.Lifetime{TTL: max(left, 0), Expired: left <= 0, Deadline: date}
	}
}

// handleDelete handles the delete command.
func (c *conn) handleDelete(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	rest := len(words) - 2
	// The key may be followed by a delay of 0, by "noreply", or by both.
	zeroDelay := rest > 0 && string(words[2]) == "0"
	hasOneOption := rest == 1 && (zeroDelay || noreply)
	hasBothOptions := rest == 2 && zeroDelay && noreply
	if rest > 0 && !hasOneOption && !hasBothOptions {
		return c.writeLineUnless(noreply, replyBadFormat+".  Usage: delete <key> [noreply]")
	}
	if len(words[1]) > maxKeyLen {
		return c.writeLineUnless(noreply, replyBadFormat)
	}
	c.Counters[clientconn.Deletes].Add(1)
	deleted, err := c.db.Remove(c.Manager.Ctx, []string{string(words[1])})
	c.Counters[clientconn.DeleteHits].Add(int64(deleted))
	return c.writeLineUnless(noreply, resultReply(err, deleted > 0, "DELETED", replyNotFound))
}

// handleFlush handles the flush_all command.
func (c *conn) handleFlush(words [][]byte) error {
	noreply := isNoReply(words)
	if noreply {
		words = words[:len(words)-1]
	}
	var life backend.Lifetime
	if len(words) > 1 {
		var ok bool
		if life, ok = parseLifetime(words[1]); !ok {
			return c.writeLineUnless(noreply, replyBadExptime)
		}
	}
	c.Counters[clientconn.Flushes].Add(1)
	return c.writeLineUnless(noreply, resultReply(c.flushAfter(life.TTL), true, "OK", ""))
}

// handleVerbosity handles the verbosity command, which is accepted but has no
// effect.
func (c *conn) handleVerbosity(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	if _, err := strconv.ParseUint(string(words[1]), 10, 32); err != nil && !noreply {
		return c.writeLine(replyBadFormat)
	}
	return c.writeLineUnless(noreply, "OK")
}
