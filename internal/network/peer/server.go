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

	"github.com/peercache/peercache/internal/base/task"
)

const (
	headerTimeout = 5 * time.Second
	maxHeader     = 8 << 10
)

// NewServer returns the HTTP server of a node that listens itself.
func (in *Inbound) NewServer(handler http.Handler) *http.Server {
	s := &http.Server{
		Handler:           handler,
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       headerTimeout,
		WriteTimeout:      headerTimeout,
		MaxHeaderBytes:    maxHeader,
		ErrorLog:          log.New(debugLogWriter{in.Log}, "", 0),
		ConnState:         in.ConnState,
	}
	s.SetKeepAlivesEnabled(false)
	return s
}

// Listen has a server accept connections until it is closed. A nil config: without TLS.
func (in *Inbound) Listen(s *http.Server, listener net.Listener, config *tls.Config) {
	listener = comparableListener{listener}
	if config != nil {
		listener = tls.NewListener(listener, config)
	}
	task.Call(in.Callbacks, task.Func{Name: "the Listener's Accept"}, func() struct{} {
		if err := s.Serve(listener); in.Ctx.Err() == nil {
			in.Error("this node accepts no connections any more", "err", err)
		}
		return struct{}{}
	}, func(p *task.PanicError) {
		in.Error("this node accepts no connections any more", "err", p, p.Attrs())
	})
}

// A comparableListener's connections can be keys of a map.
type comparableListener struct{ net.Listener }

// Accept implements [net.Listener].
func (l comparableListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil && !reflect.TypeOf(conn).Comparable() {
		conn = &struct{ net.Conn }{conn}
	}
	return conn, err
}

// quietWriter passes what net/http complains about, such as garbage on the
// port, to the log where it does not alarm.
type debugLogWriter struct{ log *slog.Logger }

// Write implements [io.Writer].
func (w debugLogWriter) Write(p []byte) (int, error) {
	w.log.Debug("http", "text", strings.TrimSpace(string(p)))
	return len(p), nil
}
