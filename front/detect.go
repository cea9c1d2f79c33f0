package front

import (
	"bytes"
	"errors"
	"net/http"

	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/memcached"
)

// maxFirstLine is the maximum number of bytes that protocol detection reads in
// order to find the first word or an HTTP request line.
const maxFirstLine = 8 << 10

// detect determines the client's protocol from the first bytes of the
// connection. The bytes remain in the read buffer.
func (s *Server) detect(c *clientconn.Conn) (Protocol, error) {
	protocols := s.protocols()
	for len(c.Buffered()) == 0 { // skip leading blank lines
		if err := c.Fill(clientconn.StateIdle); err != nil {
			return 0, err
		}
		c.Consume(len(c.Buffered()) - len(bytes.TrimLeft(c.Buffered(), "\r\n")))
	}
	first := c.Buffered()[0]
	switch {
	case (first == '*' || first == '$' || first == 0) && protocols&RESP != 0:
		// A request that starts with '$' or NUL is invalid, and the RESP
		// handler reports the error.
		return RESP, nil
	case first >= 0x80 && first <= 0x82 && protocols&Memcached != 0:
		memcached.RefuseBinary(c)
		return 0, clientconn.ErrQuit
	case first == 0x16 && s.TLS == nil:
		c.WarnOnce("client attempted TLS, but Server.TLS is not set")
		return 0, clientconn.ErrQuit
	}
	// The request is an inline Redis command, a memcached command or an HTTP
	// request. Distinguish them by the first word and, if that is ambiguous, by
	// the rest of the line.
	word, complete := firstWord(c.Buffered())
	for !complete && len(c.Buffered()) < maxFirstLine {
		if err := c.Fill(clientconn.StateReading); err != nil {
			return 0, err
		}
		word, complete = firstWord(c.Buffered())
	}
	isRedis := protocols&RESP != 0 && s.state.redis.IsCommand(word)
	// Any word can be an HTTP method. GET is the only standard method that is also
	// a command.
	if string(word) == http.MethodGet || (!isRedis && !memcached.IsCommand(word)) {
		end, _, err := c.FindLine(0, maxFirstLine, clientconn.StateReading)
		if err != nil {
			return 0, err
		}
		if clientconn.IsHTTPRequestLine(c.Buffered()[:end]) {
			if protocols&HTTP == 0 {
				// Close the connection, as memcached and Redis do. The request
				// may be a cross-protocol attack from a web browser.
				return 0, clientconn.ErrQuit
			}
			return HTTP, nil
		}
	}
	if count := inlineWordCounts[string(word)]; count > 0 && isRedis && protocols&Memcached != 0 {
		end, _, err := c.FindLine(0, memcached.MaxLineLen, clientconn.StateReading)
		if err != nil && !errors.Is(err, clientconn.ErrLineTooLong) {
			return 0, err
		}
		if err == nil && len(bytes.Fields(c.Buffered()[:end])) == count {
			return RESP, nil
		}
	}
	switch {
	case protocols&Memcached != 0 && (!isRedis || memcached.IsCommand(word)):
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
