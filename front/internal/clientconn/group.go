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

// Config holds the settings of a Group. See front.Server for their meanings.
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

// A Group is the set of client connections of one server, and the resources that
// they share. It is safe for concurrent use.
type Group struct {
	Config
	Ctx       context.Context // context for requests; canceled when the server closes
	StartTime time.Time

	budget  *semaphore.Weighted // bytes available for large requests and replies
	spare   *semaphore.Weighted // see tryAcquireSpare
	now     atomic.Int64        // ticks since StartTime
	closing atomic.Bool         // set by Drain
	warned  sync.Map            // set of the messages logged by Conn.WarnOnce
	open    sync.WaitGroup      // connections that have not been closed

	mu             sync.Mutex
	conns          map[*Conn]bool
	lastID         int64
	rejected       int64    // connections rejected at MaxConns
	closedCounters Counters // sum of the counters of closed connections
}

// NewGroup returns an empty group. The caller must run its TimeoutLoop.
func NewGroup(ctx context.Context, cfg Config) *Group {
	g := &Group{Config: cfg, Ctx: ctx, StartTime: time.Now(), conns: make(map[*Conn]bool)}
	g.budget = semaphore.NewWeighted(g.BufferBudget())
	g.spare = semaphore.NewWeighted(g.BufferBudget() / 2)
	return g
}

// Now returns the number of seconds since the group was created. It is a coarse
// clock that advances only while TimeoutLoop runs.
func (g *Group) Now() int64 { return g.now.Load() }

// Add adds a new connection to the group. At MaxConns, it evicts an inactive
// connection or, failing that, returns admitted == false. The caller must close
// the result in either case.
func (g *Group) Add(nc net.Conn) (c *Conn, admitted bool) {
	c = &Conn{Net: nc, raw: nc, Group: g, Authenticated: g.Password == "", opened: g.Now()}
	c.trusted.Store(c.Authenticated)
	if g.TLS != nil {
		c.Net = tls.Server(nc, g.TLS)
	}
	c.MarkActive()
	g.open.Add(1)
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.conns) >= g.MaxConns {
		victim := g.evictionCandidateLocked()
		if victim == nil {
			g.rejected++
			return c, false
		}
		delete(g.conns, victim)
		victim.raw.Close()
	}
	g.lastID++
	c.ID = g.lastID
	g.conns[c] = true
	return c, true
}

// evictionCandidateLocked returns the connection that has spent the longest
// time idle, unauthenticated or reading a single request. It returns nil if no
// connection has done so for at least evictAfter. The caller must hold g.mu.
//
// An idle connection on which a memcached or Redis client has made an
// authenticated request is never evicted. Some clients do not wait for the
// reply to a write, and would lose their next write without noticing.
func (g *Group) evictionCandidateLocked() (victim *Conn) {
	now := g.now.Load()
	longest := int64(evictAfter/tick) - 1
	for c := range g.conns {
		since := c.lastActive.Load()
		if !c.trusted.Load() {
			since = c.opened
		} else if c.State() == StateReading {
			since = c.requestStart.Load()
		} else if c.State() != StateIdle || c.established.Load() {
			continue
		}
		if now-since > longest {
			victim, longest = c, now-since
		}
	}
	return victim
}

// remove unregisters a closed connection and adds its counters to the totals.
func (g *Group) remove(c *Conn) {
	defer g.open.Done()
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closedCounters.add(&c.Counters)
	delete(g.conns, c)
}

// Conns returns the open connections.
func (g *Group) Conns() []*Conn {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Collect(maps.Keys(g.conns))
}

// TimeoutLoop advances the server's coarse clock once per tick and closes
// connections that have exceeded the idle or stall timeout. It runs until the
// server is closed.
func (g *Group) TimeoutLoop() {
	clock := time.NewTicker(tick)
	defer clock.Stop()
	for {
		select {
		case <-clock.C:
		case <-g.Ctx.Done():
			return
		}
		now := g.now.Add(1)
		g.mu.Lock()
		for c := range g.conns {
			limit := StallTimeout
			if c.State() == StateIdle {
				limit = g.IdleTimeout
			}
			if limit > 0 && c.State() != StateWorking && time.Duration(now-c.lastActive.Load())*tick > limit {
				c.raw.Close()
			}
		}
		g.mu.Unlock()
	}
}

// Drain makes each connection end as soon as it is idle.
func (g *Group) Drain() {
	g.closing.Store(true)
	for _, c := range g.Conns() {
		if c.State() == StateIdle {
			c.Net.SetReadDeadline(time.Unix(1, 0)) // interrupt the blocked read
		}
	}
}

// Close disconnects all clients and waits until their connections have been
// closed. Add must not be called during or after Close.
func (g *Group) Close() {
	for _, c := range g.Conns() {
		c.raw.Close()
	}
	g.open.Wait()
}

// BufferBudget returns the total number of bytes that all large requests and
// replies may occupy.
func (g *Group) BufferBudget() int64 { return max(256<<20, 8*int64(g.MaxValueBytes)) }

// acquire takes n bytes from the buffer budget. It returns ErrNoBufferSpace if
// they do not become available within budgetTimeout.
func (g *Group) acquire(n int64) error {
	if g.budget.TryAcquire(n) {
		return nil
	}
	ctx, cancel := context.WithTimeout(g.Ctx, budgetTimeout)
	defer cancel()
	if g.budget.Acquire(ctx, n) != nil {
		return ErrNoBufferSpace
	}
	return nil
}

// tryAcquireSpare takes n bytes from the buffer budget for work that runs ahead of
// a pipelining client, and reports whether it did. All such work shares half of
// the budget, so that it leaves space for the replies that follow.
func (g *Group) tryAcquireSpare(n int) bool {
	if !g.spare.TryAcquire(int64(n)) {
		return false
	}
	if !g.budget.TryAcquire(int64(n)) {
		g.spare.Release(int64(n))
		return false
	}
	return true
}

func (g *Group) releaseSpare(n int) {
	g.budget.Release(int64(n))
	g.spare.Release(int64(n))
}

// CheckPassword reports whether the given password matches the server's
// password. It uses a constant-time comparison to prevent timing attacks.
func (g *Group) CheckPassword(given []byte) bool {
	return subtle.ConstantTimeCompare(given, []byte(g.Password)) == 1
}
