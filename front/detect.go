package front

import (
	"bytes"
	"errors"
	"net/http"
)

// maxFirstLine is the maximum number of bytes that protocol detection reads in
// order to find the first word or an HTTP request line.
const maxFirstLine = 8 << 10

// detect determines the client's protocol from the first bytes of the
// connection. The bytes remain in the read buffer.
func (c *conn) detect() (Protocol, error) {
	protocols := c.server.protocols()
	for c.from == c.to { // skip leading blank lines
		if err := c.fill(stateIdle); err != nil {
			return 0, err
		}
		c.from = c.to - len(bytes.TrimLeft(c.buffered(), "\r\n"))
	}
	first := c.buffered()[0]
	switch {
	case (first == '*' || first == '$' || first == 0) && protocols&RESP != 0:
		// A request that starts with '$' or NUL is invalid, and the RESP
		// handler reports the error.
		return RESP, nil
	case first >= 0x80 && first <= 0x82 && protocols&Memcached != 0:
		c.server.warnOnce(warnBinaryProtocol,
			"memcached binary protocol is not supported; switch the client to the text protocol", c)
		return 0, errClosing
	case first == 0x16 && c.server.TLS == nil:
		c.server.warnOnce(warnUnexpectedTLS, "client attempted TLS, but Server.TLS is not set", c)
		return 0, errClosing
	case protocols == RESP || protocols == Memcached && first >= 'a':
		return protocols, nil
	}
	// The request is an inline Redis command, a memcached command or an HTTP
	// request. Distinguish them by the first word and, if that is ambiguous, by
	// the rest of the line.
	word, complete := firstWord(c.buffered())
	for !complete && len(c.buffered()) < maxFirstLine {
		if err := c.fill(stateReading); err != nil {
			return 0, err
		}
		word, complete = firstWord(c.buffered())
	}
	if isHTTPMethod(word) {
		end, _, err := c.findLine(0, maxFirstLine, stateReading)
		if err != nil {
			return 0, err
		}
		if isHTTPRequestLine(c.buffered()[:end]) {
			if protocols&HTTP == 0 {
				// Close the connection, as memcached and Redis do. The request
				// may be a cross-protocol attack from a web browser.
				return 0, errClosing
			}
			return HTTP, nil
		}
	}
	isRedis := protocols&RESP != 0 && commands[string(bytes.ToLower(word))] != nil
	if count := inlineWordCounts[string(word)]; count > 0 && isRedis && protocols&Memcached != 0 {
		end, _, err := c.findLine(0, maxLineLen, stateReading)
		if err != nil && !errors.Is(err, errLineTooLong) {
			return 0, err
		}
		if err == nil && len(bytes.Fields(c.buffered()[:end])) == count {
			return RESP, nil
		}
	}
	switch {
	case protocols&Memcached != 0 && (!isRedis || isMemcachedCommand(word)):
		return Memcached, nil
	case protocols&RESP != 0:
		return RESP, nil
	default:
		return HTTP, nil // The HTTP server rejects the malformed request.
	}
}

// inlineWordCounts maps commands that exist in both memcached and Redis to the
// number of words in their Redis form. The memcached form has more words, so a
// line with exactly this many is treated as an inline Redis command.
var inlineWordCounts = map[string]int{"set": 3, "append": 3, "incr": 2, "decr": 2, "touch": 2}

// firstWord returns the first word in b and reports whether the word is
// complete, that is, followed by a space or a line terminator.
func firstWord(b []byte) (word []byte, complete bool) {
	b = bytes.TrimLeft(b, " ")
	if i := bytes.IndexAny(b, " \r\n"); i >= 0 {
		return b[:i], true
	}
	return b, false
}

// isHTTPMethod reports whether word is an HTTP method.
func isHTTPMethod(word []byte) bool {
	switch string(word) {
	case http.MethodGet, http.MethodHead, http.MethodPut, http.MethodPost, http.MethodDelete,
		http.MethodOptions, http.MethodPatch, http.MethodTrace, http.MethodConnect, "PRI":
		return true
	default:
		return false
	}
}

// isHTTPRequestLine reports whether line ends with an HTTP version, as the
// first line of an HTTP request does.
func isHTTPRequestLine(line []byte) bool {
	i := bytes.LastIndexByte(line, ' ')
	return i >= 0 && bytes.HasPrefix(line[i+1:], []byte("HTTP/"))
}
