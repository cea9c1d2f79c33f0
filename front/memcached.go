package front

import (
	"bytes"
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

// This file implements the memcached text protocol, as specified in
// doc/protocol.txt of memcached 1.6. Reply texts match memcached's byte for
// byte.

const (
	// memcachedVersion is the memcached release that the server emulates.
	memcachedVersion = "1.6.18"
	maxKeyLen        = 250 // maxKeyLen is the maximum length of a memcached key in bytes.
	// maxLineLen is the maximum length of a command line in bytes. The "get"
	// and "gets" commands, which can list many keys, are limited by
	// maxGetLineLen instead.
	maxLineLen    = 2 << 10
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

// errQuit is returned by a command handler to close the connection after the
// pending replies have been sent.
var errQuit = errors.New("front: client quit")

// memcachedCommands maps each memcached command name to its handler. The
// handler receives the words of the command line, starting with the name.
var memcachedCommands = map[string]func(c *conn, words [][]byte) error{
	"get":       func(c *conn, words [][]byte) error { return c.mcGet(words[1:], false) },
	"gets":      func(c *conn, words [][]byte) error { return c.mcGet(words[1:], true) },
	"gat":       func(c *conn, words [][]byte) error { return c.mcGetAndTouch(words[1:], false) },
	"gats":      func(c *conn, words [][]byte) error { return c.mcGetAndTouch(words[1:], true) },
	"set":       (*conn).mcStore,
	"add":       (*conn).mcStore,
	"replace":   (*conn).mcStore,
	"append":    (*conn).mcStore,
	"prepend":   (*conn).mcStore,
	"cas":       (*conn).mcStore,
	"delete":    (*conn).mcDelete,
	"incr":      (*conn).mcIncrDecr,
	"decr":      (*conn).mcIncrDecr,
	"touch":     (*conn).mcTouch,
	"flush_all": (*conn).mcFlush,
	"stats":     (*conn).mcStats,
	"version":   func(c *conn, _ [][]byte) error { return c.writeLine("VERSION " + memcachedVersion) },
	"verbosity": (*conn).mcVerbosity,
	"quit":      func(*conn, [][]byte) error { return errQuit },
	"mn":        func(c *conn, _ [][]byte) error { return c.writeLine("MN") },
	"mg":        (*conn).metaGet,
	"ms":        (*conn).metaSet,
	"md":        (*conn).metaDelete,
	"ma":        (*conn).metaArithmetic,
	"me":        (*conn).metaDebug,
}

func isMemcachedCommand(word []byte) bool { return memcachedCommands[string(word)] != nil }

// serveMemcached handles memcached requests until the connection ends.
func (c *conn) serveMemcached() error {
	for {
		if c.from == c.to {
			if err := c.fill(stateIdle); err != nil {
				return err
			}
		}
		line, err := c.memcachedLine()
		if err != nil {
			c.runQueuedSets()
			return err
		}
		c.counters[requests].Add(1)
		c.words = splitWords(c.words[:0], line)
		if len(c.words) == 0 || string(c.words[0]) != "set" {
			c.runQueuedSets()
		}
		if !c.authenticated {
			err = c.mcAuth()
		} else if run := c.memcachedCommand(); run == nil && isHTTPRequestLine(line) {
			return nil
		} else if run == nil {
			err = c.writeLine(replyError)
		} else {
			err = run(c, c.words)
		}
		if err != nil {
			return ignoreQuit(err)
		}
		if err := c.finishRequest(); err != nil {
			return err
		}
	}
}

// ignoreQuit returns nil if err is errQuit, and err otherwise. A nil result
// makes conn.serve flush the pending replies before it closes the connection.
func ignoreQuit(err error) error {
	if errors.Is(err, errQuit) {
		return nil
	}
	return err
}

// memcachedCommand returns the handler for the current request, or nil if the
// command is unknown.
func (c *conn) memcachedCommand() func(*conn, [][]byte) error {
	if len(c.words) == 0 {
		return nil
	}
	return memcachedCommands[string(c.words[0])]
}

// memcachedLine reads and consumes one command line. The line may be longer
// than maxLineLen only if it is a "get" or "gets" command from an authenticated
// client.
func (c *conn) memcachedLine() ([]byte, error) {
	end, next, err := c.findLine(0, maxLineLen, stateReading)
	if errors.Is(err, errLineTooLong) && c.authenticated {
		start := bytes.TrimLeft(c.buffered(), " ")
		isGet := bytes.HasPrefix(start, []byte("get ")) || bytes.HasPrefix(start, []byte("gets "))
		if !isGet || c.to-c.from-len(start) > 100 {
			return nil, err
		}
		end, next, err = c.findLine(0, maxGetLineLen, stateReading)
	}
	if err != nil {
		return nil, err
	}
	line := c.buffered()[:end]
	c.from += next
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
		words, line = append(words, line[:i]), line[i:]
	}
}

// copyWords copies the words of the current request out of the read buffer, so
// that they remain valid after the next read.
func (c *conn) copyWords() [][]byte {
	size := 0
	for _, w := range c.words {
		size += len(w)
	}
	c.wordBuf = append(c.wordBuf[:0], make([]byte, size)...)[:0]
	for i, w := range c.words {
		at := len(c.wordBuf)
		c.wordBuf = append(c.wordBuf, w...)
		c.words[i] = c.wordBuf[at:len(c.wordBuf):len(c.wordBuf)]
	}
	return c.words
}

// writeLine appends line and a CRLF to the pending replies, after the replies to
// any queued writes. It always returns nil.
func (c *conn) writeLine(line string) error {
	c.runQueuedSets()
	c.out = append(append(c.out, line...), '\r', '\n')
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
	return "SERVER_ERROR " + oneLine(err)
}

// oneLine returns the text of err with control characters replaced by spaces,
// truncated to 512 bytes so that it fits in a reply line.
func oneLine(err error) string {
	text := strings.Map(func(r rune) rune {
		if r < ' ' {
			return ' '
		}
		return r
	}, err.Error())
	return text[:min(len(text), 512)]
}

// isNoReply reports whether the last word of a request is "noreply".
func isNoReply(words [][]byte) bool { return string(words[len(words)-1]) == "noreply" }

// mcGet handles the memcached commands "get" and "gets". If the unique argument
// is true, the reply includes each item's CAS unique (its compare-and-swap
// token).
func (c *conn) mcGet(keys [][]byte, unique bool) error {
	if len(keys) == 0 {
		return c.writeLine(replyError)
	}
	for _, key := range keys {
		if len(key) > maxKeyLen {
			return c.writeLine(replyBadFormat)
		}
	}
	c.counters[gets].Add(int64(len(keys)))
	if len(keys) == 1 && !unique {
		key := string(keys[0])
		it, ok, err := c.server.get(c.server.state.ctx, key)
		if err != nil {
			return c.writeLine(errorReply(err))
		}
		if ok {
			if err := c.writeItem(key, &it, nil); err != nil {
				return err
			}
		}
		return c.writeLine("END")
	}
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = string(key)
	}
	if unique {
		return c.mcGetEntries(names)
	}
	items, err := c.server.getMany(c.server.state.ctx, names)
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	for _, key := range names {
		if it, ok := items[key]; ok {
			if err := c.writeItem(key, &it, nil); err != nil {
				return err
			}
		}
	}
	return c.writeLine("END")
}

// mcGetEntries handles the memcached command "gets", which needs each entry's
// version to compute the entry's compare-and-swap token.
func (c *conn) mcGetEntries(keys []string) error {
	s := c.server
	var loaded map[string]Item
	if s.ReadThrough { // Load missing keys first, because LookupEntries never loads.
		var err error
		if loaded, err = s.getMany(s.state.ctx, keys); err != nil {
			return c.writeLine(errorReply(err))
		}
	}
	entries, err := s.Cache.LookupEntries(s.state.ctx, keys)
	if err != nil {
		return c.writeLine(errorReply(err))
	}
	for _, key := range keys {
		e, ok := entries[key]
		if !ok { // The item may be a stale fallback, which has no version.
			e.Value, ok = loaded[key]
		}
		if !ok {
			continue
		}
		s.state.accesses.record(key, s.state.now.Load())
		unique := casUniqueOf(&e.Value, e.Version)
		if err := c.writeItem(key, &e.Value, &unique); err != nil {
			return err
		}
	}
	return c.writeLine("END")
}

// writeItem writes a VALUE reply for an item. If the unique argument is not
// nil, the reply includes it as the item's compare-and-swap token.
func (c *conn) writeItem(key string, it *Item, unique *uint64) error {
	c.counters[getHits].Add(1)
	c.out = append(append(c.out, "VALUE "...), key...)
	c.out = strconv.AppendUint(append(c.out, ' '), uint64(it.Flags), 10)
	c.out = strconv.AppendInt(append(c.out, ' '), int64(len(it.Value)), 10)
	if unique != nil {
		c.out = strconv.AppendUint(append(c.out, ' '), *unique, 10)
	}
	c.out = append(c.out, '\r', '\n')
	if err := c.writeValue(it.Value); err != nil {
		return err
	}
	c.out = append(c.out, '\r', '\n')
	return nil
}

// mcGetAndTouch handles memcached's get-and-touch commands, "gat" and "gats".
func (c *conn) mcGetAndTouch(words [][]byte, unique bool) error {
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
	c.counters[gets].Add(int64(len(words) - 1))
	for _, word := range words[1:] {
		key := string(word)
		h, err := c.touch(key, life)
		if err != nil {
			return c.writeLine(errorReply(err))
		}
		if !h.found {
			continue
		}
		var casUnique *uint64
		if unique {
			casUnique = &h.casUnique
		}
		if err := c.writeItem(key, &h.Item, casUnique); err != nil {
			return err
		}
	}
	return c.writeLine("END")
}

// touch changes the expiry of an item. As in memcached, the item keeps its CAS
// unique.
func (c *conn) touch(key string, life lifetime) (keyState, error) {
	c.counters[touches].Add(1)
	h, _, err := c.server.update(c.server.state.ctx, key, func(h *keyState) mutation {
		it := h.Item
		it.lease.casUnique = h.casUnique
		if !h.found {
			return mutation{}
		}
		return mutation{mutSet, it, life}
	})
	if err == nil && h.found {
		c.counters[touchHits].Add(1)
		c.server.state.accesses.record(key, c.server.state.now.Load())
	}
	return h, err
}

// mcTouch handles the touch command.
func (c *conn) mcTouch(words [][]byte) error {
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
	h, err := c.touch(string(words[1]), life)
	return c.writeLineUnless(noreply, resultReply(err, h.found, "TOUCHED", replyNotFound))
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
func parseLifetime(word []byte) (lifetime, bool) {
	seconds, err := strconv.ParseInt(string(word), 10, 64)
	if err != nil {
		return lifetime{}, false
	}
	return lifetimeOf(seconds), true
}

// lifetimeOf converts a memcached expiration time to a lifetime. Zero means no
// expiry, and a negative value means already expired. Values up to 30 days are
// durations in seconds, and larger values are Unix timestamps.
func lifetimeOf(seconds int64) lifetime {
	switch {
	case seconds == 0:
		return lifetime{}
	case seconds < 0:
		return lifetime{expired: true}
	case seconds <= int64(maxRelativeExpiry/time.Second):
		return lifetime{ttl: time.Duration(seconds) * time.Second}
	default:
		date := time.Unix(min(seconds, 1<<40), 0)
		left := time.Until(date)
		return lifetime{ttl: max(left, 0), expired: left <= 0, deadline: date}
	}
}

// mcDelete handles the delete command.
func (c *conn) mcDelete(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	rest := len(words) - 2
	if rest > 2 ||
		rest == 2 && (string(words[2]) != "0" || !noreply) ||
		rest == 1 && string(words[2]) != "0" && !noreply {
		return c.writeLineUnless(noreply, replyBadFormat+".  Usage: delete <key> [noreply]")
	}
	if len(words[1]) > maxKeyLen {
		return c.writeLineUnless(noreply, replyBadFormat)
	}
	c.counters[deletes].Add(1)
	deleted, err := c.server.remove(c.server.state.ctx, []string{string(words[1])})
	c.counters[deleteHits].Add(int64(deleted))
	return c.writeLineUnless(noreply, resultReply(err, deleted > 0, "DELETED", replyNotFound))
}

// mcFlush handles the flush_all command.
func (c *conn) mcFlush(words [][]byte) error {
	noreply := isNoReply(words)
	if noreply {
		words = words[:len(words)-1]
	}
	var life lifetime
	if len(words) > 1 {
		var ok bool
		if life, ok = parseLifetime(words[1]); !ok {
			return c.writeLineUnless(noreply, replyBadExptime)
		}
	}
	c.counters[flushes].Add(1)
	return c.writeLineUnless(noreply, resultReply(c.server.flushAfter(life.ttl), true, "OK", ""))
}

// mcVerbosity handles the verbosity command, which is accepted but has no
// effect.
func (c *conn) mcVerbosity(words [][]byte) error {
	if len(words) < 2 {
		return c.writeLine(replyError)
	}
	noreply := isNoReply(words)
	if _, err := strconv.ParseUint(string(words[1]), 10, 32); err != nil && !noreply {
		return c.writeLine(replyBadFormat)
	}
	return c.writeLineUnless(noreply, "OK")
}
