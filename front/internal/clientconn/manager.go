// Package clientconn manages the client connections of a front server for all
// protocols: buffering, pipelining, timeouts, and limits on connections and memory.
package clientconn

import (
	"context"
	"crypto/subtle"
	"crypto/tls"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache/internal/base/task"
)

const (
	// HandshakeTimeout limits a TLS handshake and the reading of HTTP headers.
	HandshakeTimeout = 10 * time.Second
	// StallTimeout is how long a client may go without making progress while it
	// is sending a request or reading a reply.
	StallTimeout = 30 * time.Second
	// evictAfter is the minimum time that a connection must have spent idle, or
	// in the middle of one request, before the server may close it to make room
	// for a new connection.
	evictAfter = 10 * time.Second
	tick       = time.Second
)

// Config holds the settings of a Manager. See front.Server for their meanings.
// MaxConns and MaxValueBytes are the effective limits: zero does not select a
// default.
type Config struct {
	MaxConns      int
	IdleTimeout   time.Duration // 0 means no limit
	MaxValueBytes int
	TLS           *tls.Config
	Password      string
	Log           *slog.Logger
}

// A Manager is the set of client connections of one server, and the resources that
// they share. It is safe for concurrent use.
type Manager struct {
	Config
	Ctx       context.Context // context for requests; canceled when the server closes
	StartTime time.Time

	budget  *semaphore.Weighted // bytes available for large requests and replies
	spare   *semaphore.Weighted // see tryAcquireSpare
	now     atomic.Int64        // ticks since StartTime
	closing atomic.Bool         // set by Drain
	warned  sync.Map            // set of the messages logged by Conn.WarnOnce
	open    sync.WaitGroup      // connections that have not been closed
	workers task.Workers        // runs the updates of pipelines

	mu             sync.Mutex
	conns          map[*Conn]bool
	lastID         int64
	rejected       int64    // connections rejected at MaxConns
	closedCounters Counters // sum of the counters of closed connections
}

// NewManager returns a Manager without connections. The caller must run its TimeoutLoop.
func NewManager(ctx context.Context, cfg Config) *Manager {
	m := &Manager{Config: cfg, Ctx: ctx, StartTime: time.Now(), conns: make(map[*Conn]bool)}
	m.budget = semaphore.NewWeighted(m.BufferBudget())
	m.spare = semaphore.NewWeighted(m.BufferBudget() / 2)
	return m
}

// Now returns the number of seconds since the manager was created. It is a coarse
// clock that advances only while TimeoutLoop runs.
func (m *Manager) Now() int64 { return m.now.Load() }

// Add adds a new connection to the manager. At MaxConns, it evicts an inactive
// connection or, failing that, returns admitted == false. The caller must close
// the result in either case.
func (m *Manager) Add(nc net.Conn) (c *Conn, admitted bool) {
	c = &Conn{Net: nc, raw: nc, Manager: m, Authenticated: m.Password == "", opened: m.Now()}
	c.trusted.Store(c.Authenticated)
	if m.TLS != nil {
		c.Net = tls.Server(nc, m.TLS)
	}
	c.MarkActive()
	m.open.Add(1)
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.conns) >= m.MaxConns {
		victim := m.evictionCandidateLocked()
		if victim == nil {
			m.rejected++
			return c, false
		}
		delete(m.conns, victim)
		victim.raw.Close()
	}
	m.lastID++
	c.ID = m.lastID
	m.conns[c] = true
	return c, true
}

// evictionCandidateLocked returns the connection that has spent the longest
// time idle, unauthenticated or reading a single request. It returns nil if no
// connection has done so for at least evictAfter. The caller must hold m.mu.
//
// An idle connection on which a memcached or Redis client has made an
// authenticated request is never evicted. Some clients do not wait for the
// reply to a write, and would lose their next write without noticing.
func (m *Manager) evictionCandidateLocked() (victim *Conn) {
	now := m.now.Load()
	longest := int64(evictAfter/tick) - 1
	for c := range m.conns {
		since := c.lastActive.Load()
		if !c.trusted.Load() {
			since = c.opened
		} else if c.State() == StateReading {
			since = c.requestStart.Load()
		} else if c.State() != StateIdle || c.established.Load() {
			continue
		}
		if now-since > longest {
			victim = c
			longest = now - since
		}
	}
	return victim
}

// remove unregisters a closed connection and adds its counters to the totals.
func (m *Manager) remove(c *Conn) {
	defer m.open.Done()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closedCounters.add(&c.Counters)
	delete(m.conns, c)
}

// Conns returns the open connections.
func (m *Manager) Conns() []*Conn {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Keys(m.conns))
}

// TimeoutLoop advances the server's coarse clock once per tick and closes
// connections that have exceeded the idle or stall timeout. It runs until the
// server is closed.
func (m *Manager) TimeoutLoop() {
	clock := time.NewTicker(tick)
	defer clock.Stop()
	for {
		select {
		case <-clock.C:
		case <-m.Ctx.Done():
			return
		}
		now := m.now.Add(1)
		m.mu.Lock()
		for c := range m.conns {
			limit := StallTimeout
			if c.State() == StateIdle {
				limit = m.IdleTimeout
			}
			if limit > 0 && c.State() != StateWorking && time.Duration(now-c.lastActive.Load())*tick > limit {
				c.raw.Close()
			}
		}
		m.mu.Unlock()
	}
}

// Drain makes each connection end as soon as it is idle.
func (m *Manager) Drain() {
	m.closing.Store(true)
	for _, c := range m.Conns() {
		if c.State() == StateIdle {
			c.Net.SetReadDeadline(time.Unix(1, 0)) // interrupt the blocked read
		}
	}
}

// Close disconnects all clients and waits until their connections have been
// closed. Add must not be called during or after Close.
func (m *Manager) Close() {
	for _, c := range m.Conns() {
		c.raw.Close()
	}
	m.open.Wait()
	m.workers.StopReuse()
	m.workers.Wait()
}

// BufferBudget returns the total number of bytes that all large requests and
// replies may occupy.
func (m *Manager) BufferBudget() int64 { return max(256<<20, 8*int64(m.MaxValueBytes)) }

// acquire takes n bytes from the buffer budget. It returns ErrNoBufferSpace if
// they do not become available within budgetTimeout.
func (m *Manager) acquire(n int64) error {
	if m.budget.TryAcquire(n) {
		return nil
	}
	ctx, cancel := context.WithTimeout(m.Ctx, budgetTimeout)
	defer cancel()
	if m.budget.Acquire(ctx, n) != nil {
		return ErrNoBufferSpace
	}
	return nil
}

// tryAcquireSpare takes n bytes from the buffer budget for work that runs ahead of
// a pipelining client, and reports whether it did. All such work shares half of
// the budget, so that it leaves space for the replies that follow.
func (m *Manager) tryAcquireSpare(n int) bool {
	if !m.spare.TryAcquire(int64(n)) {
		return false
	}
	if !m.budget.TryAcquire(int64(n)) {
		m.spare.Release(int64(n))
		return false
	}
	return true
}

func (m *Manager) releaseSpare(n int) {
	m.budget.Release(int64(n))
	m.spare.Release(int64(n))
}

// CheckPassword reports whether the given password matches the server's
// password. It uses a constant-time comparison to prevent timing attacks.
func (m *Manager) CheckPassword(given []byte) bool {
	return subtle.ConstantTimeCompare(given, []byte(m.Password)) == 1
}
