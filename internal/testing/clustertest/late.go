package clustertest

import (
	"context"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
)

// A LateScheduler simulates a process whose goroutines run late whenever a timer or the
// network wakes them. Unlike with [Overload], the process as a whole never stops, and each
// step of a handshake is delayed separately. The zero value delays nothing.
type LateScheduler struct{ limit atomic.Int64 }

// SetLimit makes each delay last between three quarters of limit and limit.
func (s *LateScheduler) SetLimit(limit time.Duration) { s.limit.Store(int64(limit)) }

// Attach applies the scheduler to a node on an in-memory network.
func (s *LateScheduler) Attach(cfg *peercache.Config) {
	cfg.Listener = lateListener{cfg.Listener, cfg.Listener.(clock.Clock), s}
	dial := cfg.DialContext
	cfg.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
		return s.wrap(dial(ctx, network, addr))
	}
}

func (s *LateScheduler) delay(ctx context.Context) {
	if limit := time.Duration(s.limit.Load()); limit > 0 {
		task.Sleep(ctx, limit-rand.N(limit/4))
	}
}

func (s *LateScheduler) wrap(conn net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	open, cancel := context.WithCancel(context.Background())
	return &lateConn{conn, s, open, cancel}, nil
}

type lateListener struct {
	net.Listener
	clock.Clock
	scheduler *LateScheduler
}

func (l lateListener) Accept() (net.Conn, error) { return l.scheduler.wrap(l.Listener.Accept()) }

func (l lateListener) Running(ctx context.Context) bool {
	l.scheduler.delay(ctx)
	return l.Clock.Running(ctx)
}

type lateConn struct {
	net.Conn
	scheduler *LateScheduler
	open      context.Context // ends with Close
	cancel    context.CancelFunc
}

// Read is late only if it has had to wait for data.
func (c *lateConn) Read(p []byte) (int, error) {
	start := time.Now()
	n, err := c.Conn.Read(p)
	if time.Since(start) > 0 {
		c.scheduler.delay(c.open)
	}
	return n, err
}

func (c *lateConn) Write(p []byte) (int, error) {
	c.scheduler.delay(c.open)
	return c.Conn.Write(p)
}

func (c *lateConn) Close() error {
	c.cancel()
	return c.Conn.Close()
}
