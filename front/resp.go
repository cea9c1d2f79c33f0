package front

import (
	"bytes"
	"errors"
	"strconv"
)

// This file implements versions 2 and 3 of the Redis serialization protocol
// (RESP). Error texts match those of Redis 7.0. The protocol is specified at
// https://redis.io/docs/latest/develop/reference/protocol-spec/.

const (
	// maxArgs is the maximum number of words in a request, as in Redis.
	maxArgs = 1 << 20
	// maxArgsUnauthenticated is the maximum number of words in a request from a
	// client that has not authenticated.
	maxArgsUnauthenticated = 10
	// maxBulkLenUnauthenticated is the maximum length in bytes of a bulk string
	// from a client that has not authenticated.
	maxBulkLenUnauthenticated = 16 << 10
	// maxBulkLen is the maximum length of a bulk string in bytes. As in Redis,
	// a longer string is a protocol error. A string that is within this limit
	// but exceeds Server.MaxValueBytes is read and discarded.
	maxBulkLen   = 512 << 20
	maxInlineLen = 64 << 10
	// wordOverhead is the memory used per word of a request, in bytes, in
	// addition to the word's contents.
	wordOverhead = 40
)

// A protocolError describes a malformed RESP request. The server sends the
// error to the client and closes the connection.
type protocolError string

func (e protocolError) Error() string { return "ERR Protocol error: " + string(e) }

var errBulkTooLarge = errors.New("front: request argument too large")

// serveRESP handles Redis requests until the connection ends.
func (c *conn) serveRESP() error {
	for {
		if err := c.readRequest(); err != nil {
			if err := c.handleReadError(err); err != nil {
				return ignoreQuit(err)
			}
		} else if len(c.words) > 0 {
			c.counters[requests].Add(1)
			if err := c.runRedis(c.words); err != nil {
				return ignoreQuit(err)
			}
		}
		if err := c.finishRequest(); err != nil {
			return err
		}
	}
}

// handleReadError writes the error reply, if any, for an error returned by
// readRequest. It returns nil if the connection can continue with the next
// request.
func (c *conn) handleReadError(err error) error {
	c.runQueuedSets()
	var protoErr protocolError
	switch {
	case errors.Is(err, errBulkTooLarge):
		return c.writeError(textTooLarge)
	case errors.As(err, &protoErr):
		c.writeError(protoErr.Error())
		return errQuit
	case errors.Is(err, errNoBufferSpace):
		c.writeError("ERR not enough buffer space for the request")
		return errQuit
	default:
		return err
	}
}

// readRequest reads one request into c.words. The words are valid until the
// next read.
func (c *conn) readRequest() error {
	c.words = c.words[:0]
	if c.from == c.to {
		if err := c.fill(stateIdle); err != nil {
			return err
		}
	}
	if c.buffered()[0] != '*' {
		return c.readInline()
	}
	end, next, err := c.findLine(0, maxInlineLen, stateReading)
	if err != nil {
		return lineError(err, "too big mbulk count string")
	}
	count, ok := parseInt(c.buffered()[1:end])
	if !ok || count > maxArgs {
		return protocolError("invalid multibulk length")
	}
	if !c.authenticated && count > maxArgsUnauthenticated {
		return protocolError("unauthenticated multibulk length")
	}
	// The words are parsed in place. Because further reads may move the buffer,
	// record their offsets and slice the buffer only when the request is
	// complete.
	at := next
	places := c.spans[:0]
	for range count {
		if len(places)&(1<<10-1) == 1<<10-1 {
			if err := c.reserve(len(c.in) + wordOverhead*2*len(places)); err != nil {
				return err
			}
		}
		from, to, err := c.readBulk(at)
		if errors.Is(err, errBulkTooLarge) {
			return c.skipWords(from, to, int(count)-len(places)-1)
		}
		if err != nil {
			return err
		}
		places = append(places, span{from, to})
		at = to + 2
	}
	b := c.buffered()
	for _, p := range places {
		c.words = append(c.words, b[p.from:p.to:p.to])
	}
	if c.spans = places; cap(places) > 1<<12 {
		c.spans = nil
	}
	c.from += at
	return nil
}

// A span is the position of a word in the buffered input.
type span struct{ from, to int }

// readBulk reads the bulk string that starts at the given offset in the
// buffered input, and returns the start and end offsets of its contents. If the
// string exceeds the maximum value size, readBulk returns the offsets and
// errBulkTooLarge without reading the contents.
func (c *conn) readBulk(at int) (from, to int, err error) {
	end, next, err := c.findLine(at, maxInlineLen, stateReading)
	if err != nil {
		return 0, 0, lineError(err, "too big bulk count string")
	}
	head := c.buffered()[at:end]
	if len(head) == 0 || head[0] != '$' {
		got := byte('\r')
		if len(head) > 0 {
			got = head[0]
		}
		return 0, 0, protocolError("expected '$', got '" + string(rune(got)) + "'")
	}
	size, ok := parseInt(head[1:])
	switch {
	case !ok || size < 0 || size > maxBulkLen:
		return 0, 0, protocolError("invalid bulk length")
	case !c.authenticated && size > maxBulkLenUnauthenticated:
		return 0, 0, protocolError("unauthenticated bulk length")
	case int(size) > c.server.maxValue():
		return next, next + int(size), errBulkTooLarge
	}
	return next, next + int(size), c.fillAtLeast(next + int(size) + 2)
}

// skipWords discards the rest of a request that contains an oversized word. The
// arguments are the start and end offsets of that word and the number of words
// after it. skipWords returns errBulkTooLarge unless reading fails.
func (c *conn) skipWords(from, to, more int) error {
	c.from += from
	if err := c.discard(to - from + 2); err != nil {
		return err
	}
	for range more {
		_, to, err := c.readBulk(0)
		if err != nil && !errors.Is(err, errBulkTooLarge) {
			return err
		}
		if err := c.discard(to + 2); err != nil {
			return err
		}
	}
	return errBulkTooLarge
}

// lineError converts errLineTooLong to a protocolError with the given message.
// It returns other errors unchanged.
func lineError(err error, message string) error {
	if errors.Is(err, errLineTooLong) {
		return protocolError(message)
	}
	return err
}

// readInline reads an inline command, the format used in telnet sessions. An
// inline command is one line of space-separated words, which may be quoted.
func (c *conn) readInline() error {
	end, next, err := c.findLine(0, maxInlineLen, stateReading)
	if err != nil {
		return lineError(err, "too big inline request")
	}
	words, ok := splitQuoted(c.buffered()[:end])
	c.from += next
	if !ok {
		return protocolError("unbalanced quotes in request")
	}
	c.words = append(c.words, words...)
	return nil
}

// splitQuoted splits an inline command into words and reports whether its
// quoting is valid. Inside double quotes, \n, \r, \t, \b, \a and \xHH have the
// same meaning as in C. Inside single quotes, the only escape is \'. A closing
// quote must be followed by white space or the end of the line.
func splitQuoted(line []byte) (words [][]byte, ok bool) {
	for {
		line = bytes.TrimLeft(line, " \t\r\n\v\f\x00")
		if len(line) == 0 {
			return words, true
		}
		var word []byte
		var quote byte
		i := 0
		for ; i < len(line); i++ {
			b := line[i]
			if quote == 0 {
				if isSpace(b) {
					break
				}
				if b == '"' || b == '\'' {
					quote = b
					continue
				}
				word = append(word, b)
				continue
			}
			if b == quote {
				if i+1 < len(line) && !isSpace(line[i+1]) {
					return nil, false
				}
				quote = 0
				i++
				break
			}
			if b == '\\' && i+1 < len(line) {
				escaped, size := unescape(line[i+1:], quote)
				word = append(word, escaped)
				i += size
				continue
			}
			word = append(word, b)
		}
		if quote != 0 {
			return nil, false
		}
		if word == nil {
			word = []byte{}
		}
		words, line = append(words, word), line[i:]
	}
}

func isSpace(b byte) bool { return b == ' ' || b >= '\t' && b <= '\r' || b == 0 }

// unescape decodes an escape sequence in a quoted word. The arguments are the
// input after the backslash and the quote character that encloses the word. It
// returns the decoded byte and the number of input bytes consumed.
func unescape(rest []byte, quote byte) (b byte, size int) {
	if quote == '\'' {
		if rest[0] == '\'' {
			return '\'', 1
		}
		return '\\', 0
	}
	if len(rest) >= 3 && rest[0] == 'x' {
		if n, err := strconv.ParseUint(string(rest[1:3]), 16, 8); err == nil {
			return byte(n), 3
		}
	}
	if i := bytes.IndexByte([]byte("nrtba"), rest[0]); i >= 0 {
		return "\n\r\t\b\a"[i], 1
	}
	return rest[0], 1
}

// parseInt parses a decimal integer with Redis's strict rules, which forbid a
// plus sign, spaces and leading zeros.
func parseInt(b []byte) (int64, bool) {
	if len(b) == 0 || len(b) > 20 ||
		b[0] == '+' ||
		b[0] == '0' && len(b) > 1 ||
		b[0] == '-' && (len(b) == 1 || b[1] == '0') {
		return 0, false
	}
	if len(b) > 18 || b[0] == '-' {
		n, err := strconv.ParseInt(string(b), 10, 64)
		return n, err == nil
	}
	n := int64(0)
	for _, digit := range b {
		if digit < '0' || digit > '9' {
			return 0, false
		}
		n = 10*n + int64(digit-'0')
	}
	return n, true
}

// The methods below append RESP values to the pending replies. Maps, nulls and
// verbatim strings are encoded differently in RESP2 and RESP3.

func (c *conn) writeError(text string) error {
	c.out = append(append(append(c.out, '-'), text...), '\r', '\n')
	return nil
}

func (c *conn) writeSimple(text string) error {
	c.out = append(append(append(c.out, '+'), text...), '\r', '\n')
	return nil
}

func (c *conn) writeHeader(kind byte, n int64) error {
	c.out = append(strconv.AppendInt(append(c.out, kind), n, 10), '\r', '\n')
	return nil
}

func (c *conn) writeInt(n int64) error    { return c.writeHeader(':', n) }
func (c *conn) writeArrayLen(n int) error { return c.writeHeader('*', int64(n)) }

// writeMapLen writes the header of a map with n entries. In RESP2, a map is
// sent as an array of 2*n elements.
func (c *conn) writeMapLen(n int) error {
	if c.resp3 {
		return c.writeHeader('%', int64(n))
	}
	return c.writeArrayLen(2 * n)
}

func (c *conn) writeNull() error {
	if c.resp3 {
		c.out = append(c.out, "_\r\n"...)
	} else {
		c.out = append(c.out, "$-1\r\n"...)
	}
	return nil
}

func (c *conn) writeBulk(b []byte) error {
	c.writeHeader('$', int64(len(b)))
	if err := c.writeValue(b); err != nil {
		return err
	}
	c.out = append(c.out, '\r', '\n')
	return nil
}

func (c *conn) writeString(s string) error {
	c.writeHeader('$', int64(len(s)))
	c.out = append(append(c.out, s...), '\r', '\n')
	return nil
}

// writeVerbatim writes human-readable text as a RESP3 verbatim string, or as a
// bulk string in RESP2.
func (c *conn) writeVerbatim(s string) error {
	if !c.resp3 {
		return c.writeString(s)
	}
	c.writeHeader('=', int64(len(s)+4))
	c.out = append(append(append(c.out, "txt:"...), s...), '\r', '\n')
	return nil
}
