package front

import (
	"context"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/status"
)

// A Protocol is a set of client protocols. Combine protocols with the |
// operator.
type Protocol uint8

// The protocols that a [Server] supports.
const (
	Memcached Protocol = 1 << iota // memcached text protocol and meta commands
	RESP                           // Redis protocol, versions 2 and 3
	HTTP                           // HTTP/1.1
)

// Default values for the fields of Server.
const (
	defaultMaxConns      = 4096
	defaultIdleTimeout   = 10 * time.Minute
	defaultMaxValueBytes = 1 << 20
)

const (
	handshakeTimeout = 10 * time.Second
	// stallTimeout is how long a client may go without making progress while it
	// is sending a request or reading a reply.
	stallTimeout = 30 * time.Second
	// evictAfter is the minimum time that a connection must have spent idle, or
	// in the middle of one request, before the server may close it to make room
	// for a new connection.
	evictAfter = 10 * time.Second
	tick       = time.Second
)

// A Server serves a cache to memcached, Redis and HTTP clients. Only the Cache
// field is required.
//
// Set the fields before calling any method, and do not modify or copy the
// Server afterwards. The methods are safe for concurrent use.
type Server struct {
	// Cache is the cache to serve. It is required.
	Cache *peercache.Cache[Item]

	// Protocols is the set of protocols to serve. If zero, all protocols are
	// served.
	Protocols Protocol

	// ReadThrough makes reads call the cache's loader for keys that are not
	// cached. If ReadThrough is false or the cache has no loader, such reads
	// are misses.
	ReadThrough bool

	// MaxConns is the maximum number of client connections. If zero, the limit
	// is 4,096.
	//
	// When a client connects at the limit, the server closes the connection
	// that has spent the longest time idle or sending a single request,
	// provided that this time is at least 10 seconds. If there is no such
	// connection, the new client receives an error and is disconnected.
	MaxConns int

	// IdleTimeout is how long a connection may go without a request before the
	// server closes it. If zero, the timeout is 10 minutes. Regardless of
	// IdleTimeout, a client that stalls in the middle of a request or stops
	// reading replies is disconnected after 30 seconds.
	IdleTimeout time.Duration

	// MaxValueBytes is the maximum size of a value that a client may write. The
	// server discards a larger value and replies with an error. If zero, the
	// limit is 1 MiB, as in memcached. The node's Config.MaxValueBytes also
	// applies.
	MaxValueBytes int

	// TLS, if not nil, requires clients to connect using TLS with this
	// configuration.
	TLS *tls.Config

	// Password is the password that clients must present. Redis clients send it
	// with AUTH, memcached clients with a set command whose value is "user
	// password", and HTTP clients with basic authentication. The user name is
	// ignored.
	//
	// If Password is empty, clients are not authenticated, and Serve accepts
	// only loopback and Unix socket listeners unless Open is set.
	Password string

	// Open allows serving on any address without a Password. Every client that
	// can reach the listener then has full access to the cache.
	Open bool

	// Status configures the cluster status page, which is served over HTTP at
	// "/". The page covers all of the node's caches and all members, not only
	// Cache.
	Status status.Options

	// Logger receives the server's log messages. If nil, they are discarded.
	Logger *slog.Logger

	state serverState
}

// serverState is the runtime state of a Server. It is set up by
// Server.initState.
type serverState struct {
	initOnce       sync.Once
	startTime      time.Time
	ctx            context.Context // context for requests; canceled by Close
	cancel         context.CancelFunc
	tls            *tls.Config
	budget         *semaphore.Weighted // bytes available for large requests and replies
	now            atomic.Int64        // ticks since the server started
	locks          keyLocks
	accesses       *accessTable
	flush          flushTimer
	http           *httpFront
	closedCounters counters // sum of the counters of closed connections

	closing atomic.Bool                  // set once shutdown has begun
	warned  [numWarningKinds]atomic.Bool // which warnings have been logged

	mu        sync.Mutex
	listeners map[net.Listener]bool // guarded by mu
	conns     map[*conn]bool        // guarded by mu
	lastID    int64                 // guarded by mu
	rejected  int64                 // connections rejected at MaxConns; guarded by mu
	wg        sync.WaitGroup        // tracks the server's goroutines
}

// ErrServerClosed is returned by [Server.Serve] after a call to
// [Server.Shutdown] or [Server.Close].
var ErrServerClosed = errors.New("front: server closed")

// Serve accepts connections on ln and serves each one in a new goroutine. It
// blocks until the server is closed or ln fails, and closes ln before
// returning. It may be called concurrently with different listeners.
//
// Serve always returns a non-nil error, which is [ErrServerClosed] after
// Shutdown or Close. It fails immediately if Cache is nil, or if ln is
// reachable from other hosts and neither Password nor Open is set.
func (s *Server) Serve(ln net.Listener) error {
	defer ln.Close()
	if s.Cache == nil {
		return errors.New("front: Server.Cache is nil")
	}
	if s.Password == "" && !s.Open && !isLocal(ln.Addr()) {
		return fmt.Errorf("front: %s is reachable from other hosts; set Server.Password, "+
			"or Server.Open to allow unauthenticated clients", ln.Addr())
	}
	s.initState()
	if !s.addListener(ln) {
		return ErrServerClosed
	}
	defer s.removeListener(ln)
	for backoff := time.Duration(0); ; {
		c, err := ln.Accept()
		if s.state.closing.Load() {
			if err == nil {
				c.Close()
			}
			return ErrServerClosed
		}
		var timeout net.Error
		if errors.As(err, &timeout) && timeout.Timeout() || isResourceExhausted(err) {
			backoff = min(max(2*backoff, 5*time.Millisecond), time.Second)
			s.log().Warn("front: accept failed; retrying", "err", err)
			time.Sleep(backoff)
			continue
		}
		if err != nil {
			return fmt.Errorf("front: %w", err)
		}
		backoff = 0
		s.admit(c)
	}
}

// initState initializes the server's state and starts its background
// goroutines. Only the first call has any effect.
func (s *Server) initState() {
	st := &s.state
	st.initOnce.Do(func() {
		st.startTime = time.Now()
		st.ctx, st.cancel = context.WithCancel(context.Background())
		st.budget = semaphore.NewWeighted(bufferBudget(s.maxValue()))
		st.accesses = newAccessTable()
		if s.TLS != nil {
			st.tls = s.TLS.Clone()
			st.tls.NextProtos = []string{"http/1.1"}
		}
		st.listeners, st.conns = make(map[net.Listener]bool), make(map[*conn]bool)
		st.http = newHTTPFront(s)
		st.wg.Go(s.timeoutLoop)
	})
}

func (s *Server) addListener(ln net.Listener) bool {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	if s.state.closing.Load() {
		return false
	}
	s.state.listeners[ln] = true
	return true
}

func (s *Server) removeListener(ln net.Listener) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	delete(s.state.listeners, ln)
}

// admit starts serving a new connection. If the server is at MaxConns, admit
// evicts an inactive connection or, failing that, rejects the new connection.
func (s *Server) admit(nc net.Conn) {
	st := &s.state
	c := &conn{net: nc, raw: nc, server: s, state: stateIdle}
	if st.tls != nil {
		c.net = tls.Server(nc, st.tls)
	}
	c.lastActive.Store(st.now.Load())
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.closing.Load() {
		nc.Close()
		return
	}
	if len(st.conns) >= s.maxConns() {
		victim := st.evictionCandidateLocked()
		if victim == nil {
			st.rejected++
			st.wg.Go(func() { rejectConn(c.net, s.protocols()) })
			return
		}
		delete(st.conns, victim)
		victim.raw.Close()
	}
	st.lastID++
	c.id = st.lastID
	st.conns[c] = true
	st.wg.Go(c.serve)
}

// evictionCandidateLocked returns the connection that has spent the longest
// time idle or reading a single request. It returns nil if no connection has
// done so for at least evictAfter. The caller must hold st.mu.
func (st *serverState) evictionCandidateLocked() (victim *conn) {
	now := st.now.Load()
	longest := int64(evictAfter/tick) - 1
	for c := range st.conns {
		since := c.lastActive.Load()
		if c.state.is(stateReading) {
			since = c.requestStart.Load()
		} else if !c.state.is(stateIdle) {
			continue
		}
		if now-since > longest {
			victim, longest = c, now-since
		}
	}
	return victim
}

// rejectConn sends a "too many connections" error to the client and closes the
// connection.
func rejectConn(nc net.Conn, protocols Protocol) {
	defer nc.Close()
	nc.SetDeadline(time.Now().Add(time.Second))
	text := "ERROR Too many open connections\r\n"
	if protocols == RESP {
		text = "-ERR max number of clients reached\r\n"
	}
	nc.Write([]byte(text))
}

// removeConn unregisters a closed connection and adds its counters to the
// server's totals.
func (s *Server) removeConn(c *conn) {
	s.state.closedCounters.add(&c.counters)
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	delete(s.state.conns, c)
}

// timeoutLoop advances the server's coarse clock once per tick and closes
// connections that have exceeded the idle or stall timeout. It runs until the
// server is closed.
func (s *Server) timeoutLoop() {
	st := &s.state
	clock := time.NewTicker(tick)
	defer clock.Stop()
	for {
		select {
		case <-clock.C:
		case <-st.ctx.Done():
			return
		}
		now := st.now.Add(1)
		st.mu.Lock()
		for c := range st.conns {
			limit := stallTimeout
			if c.state.is(stateIdle) {
				limit = s.idleTimeout()
			}
			if !c.state.is(stateWorking) && time.Duration(now-c.lastActive.Load())*tick > limit {
				c.raw.Close()
			}
		}
		st.mu.Unlock()
	}
}

// Shutdown gracefully shuts down the server. It closes the listeners and idle
// connections, waits for requests in flight to finish, and then closes the
// server. If ctx is done first, Shutdown closes the remaining connections and
// returns the context's error. It does not close the cache or its node.
func (s *Server) Shutdown(ctx context.Context) error {
	s.stopAccepting()
	s.state.http.server.Shutdown(ctx)
	for s.hasConns() && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(5 * time.Millisecond):
		}
	}
	defer s.Close()
	return ctx.Err()
}

// hasConns reports whether any client connection is still open.
func (s *Server) hasConns() bool {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	return len(s.state.conns) > 0
}

// stopAccepting closes the listeners and makes idle connections exit.
func (s *Server) stopAccepting() {
	s.initState()
	st := &s.state
	st.mu.Lock()
	defer st.mu.Unlock()
	st.closing.Store(true)
	for ln := range st.listeners {
		ln.Close()
	}
	for c := range st.conns {
		if c.state.is(stateIdle) {
			// Interrupt the blocked read so that the connection's goroutine
			// exits.
			c.net.SetReadDeadline(time.Unix(1, 0))
		}
	}
}

// Close immediately closes all listeners and connections and waits for the
// server's goroutines to exit. It does not close the cache or its node, and it
// always returns nil. For a graceful shutdown, use [Server.Shutdown].
func (s *Server) Close() error {
	s.stopAccepting()
	st := &s.state
	st.cancel()
	st.flush.stop()
	st.http.server.Close()
	st.mu.Lock()
	for c := range st.conns {
		c.raw.Close()
	}
	st.mu.Unlock()
	st.wg.Wait()
	return nil
}

func (s *Server) protocols() Protocol {
	if s.Protocols == 0 {
		return Memcached | RESP | HTTP
	}
	return s.Protocols
}

func (s *Server) maxConns() int              { return orDefault(s.MaxConns, defaultMaxConns) }
func (s *Server) maxValue() int              { return orDefault(s.MaxValueBytes, defaultMaxValueBytes) }
func (s *Server) idleTimeout() time.Duration { return orDefault(s.IdleTimeout, defaultIdleTimeout) }

func orDefault[T int | time.Duration](v, otherwise T) T {
	if v <= 0 {
		return otherwise
	}
	return v
}

func (s *Server) log() *slog.Logger {
	if s.Logger == nil {
		return slog.New(slog.DiscardHandler)
	}
	return s.Logger.With("node", s.Cache.Node().Self().Name, "cache", s.Cache.Name())
}

// A warningKind identifies a kind of client misbehavior. Each kind is logged
// only once per server.
type warningKind int

const (
	warnBinaryProtocol warningKind = iota
	warnUnexpectedTLS
	warnCrossProtocol
	numWarningKinds
)

// warnOnce logs text as a warning about c, unless a warning of this kind has
// already been logged.
func (s *Server) warnOnce(kind warningKind, text string, c *conn) {
	if !s.state.warned[kind].Swap(true) {
		s.log().Warn("front: "+text, "client", c.net.RemoteAddr())
	}
}

// checkPassword reports whether the given password matches the server's
// password. It uses a constant-time comparison to prevent timing attacks.
func (s *Server) checkPassword(given []byte) bool {
	return subtle.ConstantTimeCompare(given, []byte(s.Password)) == 1
}

// isLocal reports whether addr is a loopback address or a Unix socket, which
// other hosts cannot reach.
func isLocal(addr net.Addr) bool {
	switch a := addr.(type) {
	case *net.UnixAddr:
		return true
	case *net.TCPAddr:
		return a.IP.IsLoopback()
	}
	host, _, err := net.SplitHostPort(addr.String())
	ip := net.ParseIP(host)
	return err == nil && ip != nil && ip.IsLoopback()
}
