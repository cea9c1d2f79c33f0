package front

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/httpapi"
	"github.com/peercache/peercache/front/internal/memcached"
	"github.com/peercache/peercache/front/internal/redis"
	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/base/task"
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
	defaultMaxConns            = 4096
	defaultMemcachedValueBytes = 1 << 20
)

// A Server serves a cache to memcached, Redis and HTTP clients. Only the Cache
// field is required.
//
// Set the fields before calling any method, and do not modify or copy the
// Server afterwards. The methods are safe for concurrent use.
type Server struct {
	// Cache is the cache to serve. It is required. Redis clients see it as
	// database 0.
	//
	// When Redis clients first use them, the server creates further caches on the
	// same node: NAME/db1 to NAME/db15 for the other databases and NAME/scripts
	// for Lua scripts, where NAME is the name of Cache. They stay open until the
	// node closes. The databases have the same Consistency as Cache, but no loader.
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
	// When a client connects at the limit, the server closes a connection that
	// has spent at least 10 seconds idle, unauthenticated or sending a single
	// request. It never closes an idle connection on which a memcached or Redis
	// client has already made an authenticated request. If no connection qualifies,
	// the new client receives an error and is disconnected.
	MaxConns int

	// IdleTimeout is how long a connection may go without a request before the
	// server closes it. If zero, there is no limit, as in memcached and Redis. With
	// a limit, a client that does not wait for replies, such as pymemcache, can
	// lose its first write after a pause without noticing.
	//
	// Regardless of IdleTimeout, a client that stalls in the middle of a request or
	// stops reading replies is disconnected after 30 seconds.
	IdleTimeout time.Duration

	// MaxValueBytes is the maximum size of a value that a client may write. The
	// server discards a larger value and replies with an error. An unconditional
	// memcached or Redis write then also deletes the key's old value.
	//
	// The node's Config.MaxValueBytes always applies. If MaxValueBytes is zero,
	// that is the only limit for Redis and HTTP clients, and memcached clients are
	// limited to 1 MiB, as in memcached.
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
	// only loopback and Unix socket listeners unless Insecure is set.
	Password string

	// Insecure allows serving on any address without a Password. Every client that
	// can reach the listener then has full access to the cache.
	Insecure bool

	// Status configures the cluster status page, which is served over HTTP at
	// "/". The page covers all of the node's caches and all members, not only
	// Cache. Status.KeysOf defaults to Cache and its Redis databases, so that
	// clients learn no keys of other caches.
	Status status.Options

	// Logger receives the server's log messages. If nil, they are discarded.
	// As with peercache.Config.Logger, a blocked handler delays no request, and Close
	// waits up to one second for the queued records.
	Logger *slog.Logger

	state serverState
}

// serverState is the runtime state of a Server.
type serverState struct {
	// The first call of Serve sets these fields while it holds mu. They do not
	// change afterwards.
	cancel    context.CancelFunc // cancels the requests in flight
	conns     *clientconn.Manager
	memcached *memcached.Handler
	redis     *redis.Handler
	http      *httpapi.Handler

	wg   sync.WaitGroup // tracks the server's goroutines
	logs task.LogQueue

	mu        sync.Mutex
	closing   atomic.Bool // set once shutdown has begun; may be read without mu
	listeners map[net.Listener]bool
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
// reachable from other hosts and neither Password nor Insecure is set.
func (s *Server) Serve(ln net.Listener) error {
	defer ln.Close()
	if s.Cache == nil {
		return errors.New("front: Server.Cache is nil")
	}
	if s.Password == "" && !s.Insecure && !isLocal(ln.Addr()) {
		return fmt.Errorf("front: %s is reachable from other hosts; set Server.Password, "+
			"or Server.Insecure to allow unauthenticated clients", ln.Addr())
	}
	if !s.addListener(ln) {
		return ErrServerClosed
	}
	defer s.removeListener(ln)
	for backoff := (task.Backoff{Min: 5 * time.Millisecond, Max: time.Second}); ; {
		c, err := ln.Accept()
		if s.state.closing.Load() {
			if err == nil {
				c.Close()
			}
			return ErrServerClosed
		}
		netErr, ok := errors.AsType[net.Error](err)
		if (ok && netErr.Timeout()) || sockerr.IsOutOfResources(err) {
			s.log().Warn("front: accept failed; retrying", "err", err)
			time.Sleep(backoff.Next())
			continue
		}
		if err != nil {
			return fmt.Errorf("front: %w", err)
		}
		backoff.Reset()
		s.admit(c)
	}
}

// startLocked creates the protocol handlers and starts their background
// goroutines. The caller must hold s.state.mu.
func (s *Server) startLocked() {
	st := &s.state
	node := s.Cache.Node()
	cfg := clientconn.Config{
		MaxConns:      orDefault(s.MaxConns, defaultMaxConns),
		IdleTimeout:   max(s.IdleTimeout, 0),
		MaxValueBytes: node.Stats().MaxValueBytes - len(backend.AppendItem(nil, Item{})),
		Password:      s.Password,
		Log:           s.log(),
	}
	limitName := "Config.MaxValueBytes"
	if s.MaxValueBytes > 0 && s.MaxValueBytes <= cfg.MaxValueBytes {
		cfg.MaxValueBytes = s.MaxValueBytes
		limitName = "Server.MaxValueBytes"
	}
	if s.TLS != nil {
		cfg.TLS = s.TLS.Clone()
		cfg.TLS.NextProtos = []string{"http/1.1"}
	}
	ctx, cancel := context.WithCancel(context.Background())
	st.cancel = cancel
	st.conns = clientconn.NewManager(ctx, cfg)
	db := backend.NewDB(s.Cache, s.ReadThrough, st.conns.Now)
	memcachedLimit := min(orDefault(s.MaxValueBytes, defaultMemcachedValueBytes), cfg.MaxValueBytes)
	st.memcached = memcached.NewHandler(db, memcachedLimit)
	st.redis = redis.NewHandler(st.conns, db, limitName)
	page := s.Status
	if len(page.KeysOf) == 0 {
		page.KeysOf = redis.CacheNames(s.Cache.Name())
	}
	st.http = httpapi.NewHandler(st.conns, db, status.Handler(node, page), s.Insecure)
	st.listeners = make(map[net.Listener]bool)
	st.wg.Go(st.conns.TimeoutLoop)
	st.wg.Go(st.http.Run)
}

// addListener registers ln, and starts the server if this is its first listener.
// It reports false if the server is closing.
func (s *Server) addListener(ln net.Listener) bool {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	if s.state.closing.Load() {
		return false
	}
	if s.state.conns == nil {
		s.startLocked()
	}
	s.state.listeners[ln] = true
	return true
}

func (s *Server) removeListener(ln net.Listener) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	delete(s.state.listeners, ln)
}

// admit starts serving a new connection, or rejects it if the server has too many.
func (s *Server) admit(nc net.Conn) {
	st := &s.state
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.closing.Load() {
		nc.Close()
	} else if c, admitted := st.conns.Add(nc); admitted {
		st.wg.Go(func() { s.serveConn(c) })
	} else {
		st.wg.Go(func() { rejectConn(c, s.protocols()) })
	}
}

// serveConn detects the client's protocol and handles requests until the client
// disconnects or the server shuts down. HTTP connections are handed off to the
// HTTP server.
func (s *Server) serveConn(c *clientconn.Conn) {
	handedOff := false
	defer func() {
		if p := recover(); p != nil {
			s.log().Error("front: panic while serving request",
				"client", c.Net.RemoteAddr(), "panic", p, "stack", string(debug.Stack()))
		}
		if !handedOff {
			c.Close()
		}
	}()
	if !c.Handshake() {
		return
	}
	protocol, err := s.detect(c)
	switch protocol {
	case HTTP:
		handedOff = s.state.http.HandOff(c)
	case RESP:
		err = s.state.redis.Serve(c)
	case Memcached:
		err = s.state.memcached.Serve(c)
	}
	if errors.Is(err, clientconn.ErrQuit) {
		c.Flush()
	}
}

// rejectConn sends a "too many connections" error to the client and closes the
// connection.
func rejectConn(c *clientconn.Conn, protocols Protocol) {
	defer c.Close()
	c.Net.SetDeadline(time.Now().Add(time.Second))
	text := "ERROR Too many open connections\r\n"
	if protocols == RESP {
		text = "-ERR max number of clients reached\r\n"
	}
	c.Net.Write([]byte(text))
}

// Shutdown gracefully shuts down the server. It closes the listeners and idle
// connections, waits for requests in flight to finish, and then closes the
// server. If ctx is done first, Shutdown closes the remaining connections and
// returns the context's error. It does not close the cache or its node.
func (s *Server) Shutdown(ctx context.Context) error {
	if started := s.stopAccepting(); !started {
		return nil
	}
	s.state.http.Shutdown(ctx)
	for len(s.state.conns.Conns()) > 0 && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(5 * time.Millisecond):
		}
	}
	defer s.Close()
	return ctx.Err()
}

// stopAccepting closes the listeners and makes idle connections exit. It reports
// whether the server has ever been started.
func (s *Server) stopAccepting() (started bool) {
	st := &s.state
	st.mu.Lock()
	defer st.mu.Unlock()
	st.closing.Store(true)
	if st.conns == nil {
		return false
	}
	for ln := range st.listeners {
		ln.Close()
	}
	st.conns.Drain()
	return true
}

// Close immediately closes all listeners and connections and waits for the
// server's goroutines to exit. It does not close the cache or its node, and it
// always returns nil. For a graceful shutdown, use [Server.Shutdown].
func (s *Server) Close() error {
	if started := s.stopAccepting(); !started {
		return nil
	}
	st := &s.state
	st.cancel()
	st.http.Stop()
	st.conns.Close()
	st.memcached.Stop()
	st.redis.Wait()
	st.wg.Wait()
	st.logs.Close()
	return nil
}

func (s *Server) protocols() Protocol {
	if s.Protocols == 0 {
		return Memcached | RESP | HTTP
	}
	return s.Protocols
}

func orDefault(v, otherwise int) int {
	if v <= 0 {
		return otherwise
	}
	return v
}

func (s *Server) log() *slog.Logger {
	if s.Logger == nil {
		return slog.New(slog.DiscardHandler)
	}
	return s.state.logs.Logger(s.Logger).With("node", s.Cache.Node().Self().Name, "cache", s.Cache.Name())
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
