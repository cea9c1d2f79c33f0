package peer

import (
	"crypto/tls"
	"log"
	"log/slog"
	"net"
	"net/http"
	"reflect"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/base/task"
)

const (
	headerTimeout = 5 * time.Second
	maxHeader     = 8 << 10
)

// NewServer returns the HTTP server for a node that has its own listener.
func (in *Inbound) NewServer(handler http.Handler) *http.Server {
	s := &http.Server{
		Handler:           handler,
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       headerTimeout,
		WriteTimeout:      headerTimeout,
		MaxHeaderBytes:    maxHeader - 4096, // net/http adds 4096 bytes
		ErrorLog:          log.New(debugLogWriter{in.Log}, "", 0),
		ConnState:         in.ConnState,
	}
	s.SetKeepAlivesEnabled(false)
	return s
}

// Listen serves s on listener in the background until s is closed. It uses TLS
// if TLS is configured.
func (in *Inbound) Listen(s *http.Server, listener net.Listener) {
	listener = httpListener{listener}
	if config := in.p.link.TLS.Clone(); config != nil {
		config.GetConfigForClient = in.p.link.configForClient
		listener = tls.NewListener(listener, config)
	}
	task.Call(in.Callbacks, task.Func{Name: "Listener.Accept"}, func() struct{} {
		err := s.Serve(listener)
		if in.Ctx.Err() == nil {
			in.Error("stopped accepting peer connections", "err", err)
		}
		return struct{}{}
	}, func(p *task.PanicError) {
		in.Error("stopped accepting peer connections", "err", p, p.Attrs())
	})
}

// An httpListener adapts a listener to [http.Server]. It wraps accepted
// connections where necessary so that they can be used as map keys, and it
// reports a lack of resources as a temporary error.
type httpListener struct{ net.Listener }

// Accept implements [net.Listener].
func (l httpListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if sockerr.IsOutOfResources(err) {
		return nil, temporaryError{err}
	}
	if err == nil && !reflect.TypeOf(conn).Comparable() {
		conn = &struct{ net.Conn }{conn}
	}
	return conn, err
}

// A temporaryError makes [http.Server] call Accept again after a delay. The
// server would otherwise stop for good when the system is short of memory or
// buffers, and on Windows also when the process has too many sockets.
type temporaryError struct{ error }

func (temporaryError) Temporary() bool { return true }
func (temporaryError) Timeout() bool   { return false }

// debugLogWriter logs net/http's error messages, such as reports of malformed
// requests, at debug level.
type debugLogWriter struct{ log *slog.Logger }

// Write implements [io.Writer].
func (w debugLogWriter) Write(p []byte) (int, error) {
	w.log.Debug("http", "text", strings.TrimSpace(string(p)))
	return len(p), nil
}
