package resp

import (
	"bytes"
	"errors"
	"strconv"

	"github.com/peercache/peercache/front/internal/clientconn"
)

const (
	// maxArgs is the maximum number of words in a request, as in Redis.
	maxArgs = 1 << 20
	// maxArgsUnauthenticated is the maximum number of words in a request from a
	// client that has not authenticated.
	maxArgsUnauthenticated = 10
	// maxBulkLenUnauthenticated is the maximum length in bytes of a bulk string
	// from a client that has not authenticated.
	maxBulkLenUnauthenticated = 16 << 10
	// maxRequestUnauthenticated keeps the requests of such a client out of the buffer
	// budget, which authenticated clients need.
	maxRequestUnauthenticated = 48 << 10
	// maxLineLenUnauthenticated replaces maxInlineLen for such a client.
	maxLineLenUnauthenticated = 2 << 10
	// MaxBulkLen is the maximum length of a bulk string in bytes. As in Redis,
	// a longer string is a protocol error. A string that is within this limit
	// but exceeds both Manager.MaxValueBytes and maxInlineLen is read and
	// discarded.
	MaxBulkLen   = 512 << 20
	maxInlineLen = 64 << 10
	// wordOverhead is the memory used per word of a request, in bytes, in
	// addition to the word's contents.
	wordOverhead = 40
)

// A ProtocolError describes a malformed RESP request. The server sends the
// error to the client and closes the connection.
type ProtocolError string

func (e ProtocolError) Error() string { return "ERR Protocol error: " + string(e) }

// A Conn reads the requests of a Redis client and writes the replies.
type Conn struct {
	*clientconn.Conn
	RESP3 bool // whether the client has switched to version 3

	spans []span // reused between requests
}

// ReadRequest reads one request into c.Words. The words are valid until the
// next read. A word that exceeds both the maximum value size and 64 KiB is
// discarded and represented by nil. An empty word is not nil.
func (c *Conn) ReadRequest() error {
	c.Words = c.Words[:0]
	if len(c.Buffered()) == 0 {
		if err := c.Fill(clientconn.StateIdle); err != nil {
			return err
		}
	}
	if c.Buffered()[0] != '*' {
		return c.readInline()
	}
	end, next, err := c.findLine(0)
	if err != nil {
		return lineError(err, "too big mbulk count string")
	}
	count, ok := ParseInt(c.Buffered()[1:end])
	if !ok || count > maxArgs {
		return ProtocolError("invalid multibulk length")
	}
	if !c.Authenticated && count > maxArgsUnauthenticated {
		return ProtocolError("unauthenticated multibulk length")
	}
	// The words are parsed in place. Because further reads may move the buffer,
	// record their offsets and slice the buffer only when the request is
	// complete.
	at := next
	places := c.spans[:0]
	for range count {
		if len(places)&(1<<10-1) == 1<<10-1 {
			if err := c.Reserve(2*at + wordOverhead*2*len(places)); err != nil {
				return err
			}
		}
		place, next, err := c.readBulk(at)
		if err != nil {
			return err
		}
		places = append(places, place)
		at = next
	}
	b := c.Buffered()
	for _, p := range places {
		var word []byte
		if p != (span{}) {
			word = b[p.from:p.to:p.to]
		}
		c.Words = append(c.Words, word)
	}
	c.spans = places
	if cap(places) > 1<<12 {
		c.spans = nil
	}
	c.Consume(at)
	return nil
}

// A span is the position of a word in the buffered input.
type span struct{ from, to int }

// readBulk reads the bulk string that starts at the given offset in the
// buffered input, and returns the position of its contents and the offset of the
// next word. It discards an oversized string, and returns the zero span for it.
func (c *Conn) readBulk(at int) (place span, next int, err error) {
	end, next, err := c.findLine(at)
	if err != nil {
		return span{}, 0, lineError(err, "too big bulk count string")
	}
	head := c.Buffered()[at:end]
	if len(head) == 0 || head[0] != '$' {
		got := byte('\r')
		if len(head) > 0 {
			got = head[0]
		}
		return span{}, 0, ProtocolError("expected '$', got '" + string(rune(got)) + "'")
	}
	size, ok := ParseInt(head[1:])
	switch {
	case !ok || size < 0 || size > MaxBulkLen:
		return span{}, 0, ProtocolError("invalid bulk length")
	case !c.Authenticated && (size > maxBulkLenUnauthenticated || next+int(size) > maxRequestUnauthenticated):
		return span{}, 0, ProtocolError("unauthenticated bulk length")
	case int(size) > max(c.Manager.MaxValueBytes, maxInlineLen):
		return span{}, next, c.Discard(next, int(size)+2)
	}
	place = span{next, next + int(size)}
	return place, place.to + 2, c.FillAtLeast(place.to + 2)
}

// findLine calls FindLine with the client's limit on the length of a line.
func (c *Conn) findLine(from int) (end, next int, err error) {
	limit := maxInlineLen
	if !c.Authenticated {
		limit = maxLineLenUnauthenticated
	}
	return c.FindLine(from, limit, clientconn.StateReading)
}

// lineError converts clientconn.ErrLineTooLong to a ProtocolError with the given message.
// It returns other errors unchanged.
func lineError(err error, message string) error {
	if errors.Is(err, clientconn.ErrLineTooLong) {
		return ProtocolError(message)
	}
	return err
}

// readInline reads an inline command, the format used in telnet sessions. An
// inline command is one line of space-separated words, which may be quoted.
func (c *Conn) readInline() error {
	end, next, err := c.findLine(0)
	if err != nil {
		return lineError(err, "too big inline request")
	}
	words, ok := SplitQuoted(c.Buffered()[:end])
	c.Consume(next)
	if !ok {
		return ProtocolError("unbalanced quotes in request")
	}
	c.Words = append(c.Words, words...)
	return nil
}

// SplitQuoted splits an inline command into words and reports whether its
// quoting is valid. Inside double quotes, \n, \r, \t, \b, \a and \xHH have the
// same meaning as in C. Inside single quotes, the only escape is \'. A closing
// quote must be followed by white space or the end of the line.
func SplitQuoted(line []byte) (words [][]byte, ok bool) {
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
		words = append(words, word)
		line = line[i:]
	}
}

func isSpace(b byte) bool { return b == ' ' || (b >= '\t' && b <= '\r') || b == 0 }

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

// ParseInt parses a decimal integer with Redis's strict rules, which forbid a
// plus sign, spaces and leading zeros.
func ParseInt(b []byte) (int64, bool) {
	if len(b) == 0 || len(b) > 20 || b[0] == '+' {
		return 0, false
	}
	leadingZero := b[0] == '0' && len(b) > 1
	misplacedMinus := b[0] == '-' && (len(b) == 1 || b[1] == '0')
	if leadingZero || misplacedMinus {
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
