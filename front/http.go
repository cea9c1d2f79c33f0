package front

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/status"
)

const (
	keysPath = "/v1/keys/"
	// maxMGetKeys is the maximum number of keys in a request to /v1/mget.
	maxMGetKeys      = 10_000
	maxMGetBodyBytes = 4 << 20
	// minTransferRate is the lowest rate, in bytes per second, at which a
	// client may send or receive a body without timing out.
	minTransferRate = 64 << 10
)

// An httpFront serves HTTP clients, which connect to the same port as memcached
// and Redis clients. Once protocol detection has identified a connection as
// HTTP, the httpFront passes it to an http.Server. It implements net.Listener
// for that purpose.
type httpFront struct {
	owner  *Server
	server *http.Server
	status http.Handler // handler for the cluster status page
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func newHTTPFront(s *Server) *httpFront {
	w := &httpFront{owner: s, conns: make(chan net.Conn), closed: make(chan struct{})}
	if s.Cache != nil {
		w.status = status.Handler(s.Cache.Node(), s.Status)
	}
	w.server = &http.Server{
		Handler:           http.HandlerFunc(w.serve),
		ReadHeaderTimeout: handshakeTimeout,
		IdleTimeout:       s.idleTimeout(),
		MaxHeaderBytes:    maxInlineLen,
		ErrorLog:          log.New(io.Discard, "", 0),
		ConnState: func(nc net.Conn, state http.ConnState) {
			c := nc.(*httpConn).conn
			switch state {
			case http.StateIdle:
				c.markActive()
				c.state.set(stateIdle)
			case http.StateActive:
				c.state.set(stateWorking)
			case http.StateClosed:
				s.removeConn(c)
				s.state.wg.Done()
			}
		},
	}
	s.state.wg.Go(func() { w.server.Serve(w) })
	return w
}

// An httpConn is a connection whose first bytes have already been buffered
// during protocol detection.
type httpConn struct {
	net.Conn
	conn *conn
}

// Read returns the buffered bytes first and then reads from the connection.
func (c *httpConn) Read(b []byte) (int, error) {
	if read := c.conn.buffered(); len(read) > 0 {
		n := copy(b, read)
		c.conn.from += n
		return n, nil
	}
	return c.Conn.Read(b)
}

// handOff passes c to the HTTP server. It returns false if the server is
// shutting down, in which case the caller still owns c.
func (w *httpFront) handOff(c *conn) bool {
	w.owner.state.wg.Add(1)
	select {
	case w.conns <- &httpConn{c.net, c}:
		return true
	case <-w.closed:
		w.owner.state.wg.Done()
		return false
	}
}

// Accept implements net.Listener. It returns the next connection passed to
// handOff.
func (w *httpFront) Accept() (net.Conn, error) {
	select {
	case c := <-w.conns:
		return c, nil
	case <-w.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (w *httpFront) Close() error {
	w.once.Do(func() { close(w.closed) })
	return nil
}

// Addr implements net.Listener. It returns a placeholder address.
func (w *httpFront) Addr() net.Addr { return &net.TCPAddr{} }

// A problem is the JSON body of an HTTP error response, as defined in RFC 9457.
type problem struct {
	Title  string `json:"title"`
	Status int    `json:"status"`
	Detail string `json:"detail,omitempty"`
}

func writeProblem(w http.ResponseWriter, status int, detail string) {
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(problem{http.StatusText(status), status, detail})
}

// writeCacheProblem writes a cache error as an HTTP error response with the
// matching status code.
func writeCacheProblem(w http.ResponseWriter, err error) {
	switch {
	case errors.Is(err, peercache.ErrConflict):
		writeProblem(w, http.StatusPreconditionFailed, "key version does not match the precondition")
	case errors.Is(err, peercache.ErrTooLarge):
		writeProblem(w, http.StatusRequestEntityTooLarge, oneLine(err))
	case errors.Is(err, peercache.ErrLoad):
		writeProblem(w, http.StatusBadGateway, oneLine(err))
	default:
		writeProblem(w, http.StatusServiceUnavailable, oneLine(err))
	}
}

// serve authenticates an HTTP request and routes it to its handler.
func (w *httpFront) serve(rw http.ResponseWriter, r *http.Request) {
	s := w.owner
	_, password, _ := r.BasicAuth()
	rw.Header().Set("X-Content-Type-Options", "nosniff")
	switch {
	case s.Password != "" && !s.checkPassword([]byte(password)):
		rw.Header().Set("WWW-Authenticate", `Basic realm="peercache"`)
		writeProblem(rw, http.StatusUnauthorized, "missing or incorrect password")
		return
	case s.Password == "" && !s.Open && !isLocalName(r.Host):
		// Prevent DNS rebinding, in which a malicious web page points its own
		// host name at this machine and sends requests through the user's
		// browser.
		writeProblem(rw, http.StatusMisdirectedRequest,
			"without a password, the Host header must be localhost or an IP address, not "+r.Host)
		return
	}
	key, isKey := strings.CutPrefix(r.URL.EscapedPath(), keysPath)
	switch {
	case isKey:
		name, err := url.PathUnescape(key)
		if err != nil {
			writeProblem(rw, http.StatusBadRequest, err.Error())
			return
		}
		w.serveKey(rw, r, name)
	case r.URL.Path == "/v1/mget":
		w.serveMGet(rw, r)
	case r.URL.Path == "/":
		w.serveIndex(rw, r)
	default:
		writeProblem(rw, http.StatusNotFound,
			"unknown path; valid paths are "+keysPath+"{key}, /v1/mget and /")
	}
}

// isLocalName reports whether the Host header value is localhost, a subdomain
// of localhost or an IP address. An attacker cannot use such names for DNS
// rebinding.
func isLocalName(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	return host == "localhost" ||
		strings.HasSuffix(host, ".localhost") ||
		net.ParseIP(strings.Trim(host, "[]")) != nil
}

func methodNotAllowed(w http.ResponseWriter, allowed string) {
	w.Header().Set("Allow", allowed)
	writeProblem(w, http.StatusMethodNotAllowed, "")
}

func (w *httpFront) serveKey(rw http.ResponseWriter, r *http.Request, key string) {
	switch r.Method {
	case http.MethodGet, http.MethodHead:
		w.getKey(rw, r, key)
	case http.MethodPut:
		w.putKey(rw, r, key)
	case http.MethodDelete:
		w.deleteKey(rw, r, key)
	default:
		methodNotAllowed(rw, "GET, HEAD, PUT, DELETE")
	}
}

func etagOf(v peercache.Version) string { return `"` + v.String() + `"` }

func (w *httpFront) getKey(rw http.ResponseWriter, r *http.Request, key string) {
	s := w.owner
	e, ok, err := s.Cache.LookupEntry(r.Context(), key)
	if err == nil && !ok && s.ReadThrough {
		e, ok, err = s.loadEntry(r.Context(), key)
	}
	switch {
	case err != nil:
		writeCacheProblem(rw, err)
		return
	case !ok:
		writeProblem(rw, http.StatusNotFound, "key not found")
		return
	}
	s.state.accesses.record(key, s.state.now.Load())
	head := rw.Header()
	head.Set("Content-Type", "application/octet-stream")
	if e.Version != (peercache.Version{}) {
		head.Set("ETag", etagOf(e.Version))
	}
	// The value can change at any time, so HTTP caches must revalidate it
	// before each use.
	control := "no-cache"
	if !e.Expires.IsZero() {
		control += fmt.Sprintf(", max-age=%d", max(time.Until(e.Expires)/time.Second, 0))
	}
	head.Set("Cache-Control", control)
	http.NewResponseController(rw).SetWriteDeadline(deadlineFor(len(e.Value.Value)))
	http.ServeContent(rw, r, "", time.Time{}, bytes.NewReader(e.Value.Value))
}

// deadlineFor returns the deadline for transferring a body of size bytes,
// starting now.
func deadlineFor(size int) time.Time {
	return time.Now().Add(stallTimeout + time.Duration(size/minTransferRate)*time.Second)
}

// parsePrecondition parses the If-Match and If-None-Match headers of a write
// request. If ifVersion is not nil, the write requires the key to have that
// version. The zero version requires that the key does not exist. mustExist is
// true for "If-Match: *", which accepts any existing version.
func parsePrecondition(r *http.Request) (ifVersion *peercache.Version, mustExist bool, err error) {
	match, none := r.Header.Get("If-Match"), r.Header.Get("If-None-Match")
	switch {
	case match != "" && none != "":
		return nil, false, errors.New("If-Match and If-None-Match are mutually exclusive")
	case none == "*":
		return new(peercache.Version), false, nil
	case none != "":
		return nil, false, errors.New("If-None-Match: only * is supported for writes")
	case match == "*":
		return nil, true, nil
	case match == "":
		return nil, false, nil
	}
	var v peercache.Version
	if err := v.UnmarshalText([]byte(strings.Trim(match, `"`))); err != nil || v.IsZero() {
		return nil, false, errors.New("If-Match: " + match + " is not a valid ETag for this server")
	}
	return &v, false, nil
}

// parseMaxAge returns the TTL given by the max-age directive of the request's
// Cache-Control header. Without the directive, the value never expires.
func parseMaxAge(r *http.Request) (lifetime, error) {
	for option := range strings.SplitSeq(r.Header.Get("Cache-Control"), ",") {
		text, ok := strings.CutPrefix(strings.ToLower(strings.TrimSpace(option)), "max-age=")
		if !ok {
			continue
		}
		seconds, err := strconv.ParseUint(strings.Trim(text, `"`), 10, 63)
		if err != nil {
			return lifetime{}, errors.New("Cache-Control: max-age must be a whole number of seconds")
		}
		if seconds == 0 {
			return lifetime{}, errors.New("Cache-Control: max-age must not be 0; use DELETE to remove a key")
		}
		return lifetime{ttl: time.Duration(min(seconds, uint64(maxTTL/time.Second))) * time.Second}, nil
	}
	return lifetime{}, nil
}

// readBody reads the request body. It returns an error that wraps
// peercache.ErrTooLarge if the body exceeds limit bytes.
func (w *httpFront) readBody(rw http.ResponseWriter, r *http.Request, limit int) ([]byte, error) {
	size := r.ContentLength
	if size > int64(limit) {
		return nil, fmt.Errorf("%w: body is %d bytes, limit is %d", peercache.ErrTooLarge, size, limit)
	}
	if size < 0 {
		size = int64(limit)
	}
	http.NewResponseController(rw).SetReadDeadline(deadlineFor(int(size)))
	if size > maxSmallBuffer {
		ctx, cancel := context.WithTimeout(r.Context(), budgetTimeout)
		defer cancel()
		if w.owner.state.budget.Acquire(ctx, size) != nil {
			return nil, errNoBufferSpace
		}
		defer w.owner.state.budget.Release(size)
	}
	body, err := io.ReadAll(http.MaxBytesReader(rw, r.Body, int64(limit)))
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return nil, fmt.Errorf("%w: body exceeds the limit of %d bytes", peercache.ErrTooLarge, limit)
	}
	return body, err
}

func (w *httpFront) putKey(rw http.ResponseWriter, r *http.Request, key string) {
	s := w.owner
	ifVersion, mustExist, err := parsePrecondition(r)
	life, ageErr := parseMaxAge(r)
	if err = errors.Join(err, ageErr); err != nil {
		writeProblem(rw, http.StatusBadRequest, oneLine(err))
		return
	}
	value, err := w.readBody(rw, r, s.maxValue())
	if err != nil {
		writeCacheProblem(rw, err)
		return
	}
	var newVersion peercache.Version
	it, options := Item{Value: value}, []peercache.SetOption{peercache.ReportVersion(&newVersion)}
	if ifVersion != nil {
		options = append(options, peercache.IfVersion(*ifVersion))
	}
	for retry := true; retry; {
		retry = false
		// For "If-Match: *", replace whichever version exists now, and retry if
		// the version changes concurrently.
		if mustExist {
			e, ok, err := s.Cache.LookupEntry(r.Context(), key)
			if err == nil && !ok {
				err = peercache.ErrConflict
			}
			if err != nil {
				writeCacheProblem(rw, err)
				return
			}
			options = append(options[:1], peercache.IfVersion(e.Version))
		}
		err := s.set(r.Context(), key, it, life, options...)
		if retry = mustExist && errors.Is(err, peercache.ErrConflict); err != nil && !retry {
			writeCacheProblem(rw, err)
			return
		}
	}
	if !newVersion.IsZero() {
		rw.Header().Set("ETag", etagOf(newVersion))
	}
	if ifVersion != nil && ifVersion.IsZero() {
		rw.WriteHeader(http.StatusCreated)
		return
	}
	rw.WriteHeader(http.StatusNoContent)
}

func (w *httpFront) deleteKey(rw http.ResponseWriter, r *http.Request, key string) {
	s := w.owner
	ifVersion, _, err := parsePrecondition(r)
	if err != nil {
		writeProblem(rw, http.StatusBadRequest, oneLine(err))
		return
	}
	deleted := 1
	if ifVersion != nil {
		err = ignorePartialWrite(s.Cache.DeleteVersion(r.Context(), key, *ifVersion))
	} else {
		deleted, err = s.remove(r.Context(), []string{key})
	}
	switch {
	case err != nil:
		writeCacheProblem(rw, err)
	case deleted == 0:
		writeProblem(rw, http.StatusNotFound, "key not found")
	default:
		rw.WriteHeader(http.StatusNoContent)
	}
}

// serveMGet handles POST /v1/mget. The request body has the form {"keys": ["a",
// "b"]}, and the response has the form {"values": {"a": "..."}} with
// base64-encoded values. Keys that are not found are omitted.
func (w *httpFront) serveMGet(rw http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodPost {
		methodNotAllowed(rw, "POST")
		return
	}
	body, err := w.readBody(rw, r, maxMGetBodyBytes)
	if err != nil {
		writeCacheProblem(rw, err)
		return
	}
	var req struct {
		Keys []string `json:"keys"`
	}
	if err := json.Unmarshal(body, &req); err != nil || len(req.Keys) > maxMGetKeys {
		writeProblem(rw, http.StatusBadRequest, fmt.Sprintf(
			`body must have the form {"keys": ["a", "b"]}, with at most %d keys`, maxMGetKeys))
		return
	}
	items, err := w.owner.getMany(r.Context(), req.Keys)
	if err != nil {
		writeCacheProblem(rw, err)
		return
	}
	values, size := make(map[string][]byte, len(items)), 0
	for key, it := range items {
		values[key] = it.Value
		size += len(it.Value)
	}
	rw.Header().Set("Content-Type", "application/json")
	http.NewResponseController(rw).SetWriteDeadline(deadlineFor(size))
	json.NewEncoder(rw).Encode(map[string]any{"values": values})
}

// serveIndex handles requests for "/". It serves the cluster status page if the
// request accepts HTML or JSON or has a query string, and a plain-text summary
// of the API otherwise.
func (w *httpFront) serveIndex(rw http.ResponseWriter, r *http.Request) {
	accepts := r.Header.Get("Accept")
	if r.URL.RawQuery != "" ||
		strings.Contains(accepts, "text/html") ||
		strings.Contains(accepts, "application/json") {
		w.status.ServeHTTP(rw, r)
		return
	}
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		methodNotAllowed(rw, "GET, HEAD")
		return
	}
	rw.Header().Set("Content-Type", "text/plain; charset=utf-8")
	fmt.Fprintf(rw, `peercache: an embeddable distributed cache

GET, PUT, DELETE %s{key}   read, write or delete a key; Cache-Control: max-age sets the TTL
POST /v1/mget                   read several keys: {"keys": ["a", "b"]}
GET /                           cluster status (Accept: text/html or application/json)

This port also serves the memcached text protocol and the Redis protocol.
`, keysPath)
}
