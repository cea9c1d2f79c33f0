// Package peer is the way to the other processes and back: it makes connections and takes
// them, calls other members, directly or through others, and knows how patient to be with
// each.
package peer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
)

// peerIdle is how long the connections to a peer that is in no view, such as a dead member that
// gossip still tries to reach, are kept without use.
const peerIdleTimeout = time.Minute

// UntilAt returns what a member's clock shows when d has gone by. The member's clock counts only
// while this node goes by it (IsClock): between two clocks that differ beyond belief there is no
// time in which a write may be applied.
func (p *Pool) DeadlineOn(m ring.Member, d time.Duration) uint64 {
	if reading, known := p.estimateClock(m); known && p.AcceptsReading(reading) {
		return version.After(reading, d)
	}
	return version.After(p.HLC.Read(), d)
}

// Probe connects to an address and succeeds when a certain node answers.
func (p *Pool) Probe(ctx context.Context, incarnation uint64, addr string) error {
	conn, _, err := p.dial(ctx, mux.PurposeProbe, incarnation, addr)
	if err == nil {
		conn.Close() // the other end has done so already
	}
	return err
}

// Pool holds the connections that this node makes to others. It is the
// network side of gossip.
type Pool struct {
	*local.Member
	link     Config
	hooks    Hooks
	Inbound  *Inbound
	received *mux.Budget // of bodies that come in
	replies  *mux.Budget // of replies on their way
	panics   panicLog
	tampered clock.Throttle

	limiter callLimiter // requests under way to all
	Hedges  atomic.Int64

	searchDone task.Signal // a look for a way around a link has ended

	known atomic.Pointer[map[uint64]*Peer] // a copy of byIncarnation; never changed, but replaced with mu held

	mu            sync.Mutex
	byIncarnation map[uint64]*Peer // guarded by mu
	closed        bool             // guarded by mu
}

// Underway returns the bytes of bodies that come in, those of replies on their way, and how many
// there may be of each.
func (p *Pool) BytesInFlight() (in, out, limit int) {
	return p.received.Used(), p.replies.Used(), p.hooks.MaxBytesInFlight()
}

// Find returns the peer of an incarnation, or nil when no caller has wanted it yet. It takes no
// lock, and does not count as a use.
func (p *Pool) Find(incarnation uint64) *Peer { return (*p.known.Load())[incarnation] }

// publishLocked shows Find what byIncarnation holds.
func (p *Pool) publishLocked() {
	known := maps.Clone(p.byIncarnation)
	p.known.Store(&known)
}

// get returns the peer of an incarnation; addr is where it lives.
func (p *Pool) get(incarnation uint64, addr string) (*Peer, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, protocol.ErrClosed
	}
	r := p.byIncarnation[incarnation]
	if r == nil {
		if addr == "" {
			return nil, fmt.Errorf("peercache: the address of %016x is not known", incarnation)
		}
		r = p.newPeer(incarnation, addr)
		p.byIncarnation[incarnation] = r
		p.publishLocked()
	}
	r.lastUsed = p.Clock.Elapsed()
	return r, nil
}

func (p *Pool) newPeer(incarnation uint64, addr string) *Peer {
	r := &Peer{Incarnation: incarnation, addr: addr, Limiter: callLimiter{limit: MaxCallsPerPeer}, largeWrites: semaphore.NewWeighted(maxLargeWriteBytes)}
	for purpose, c := range map[mux.Purpose]*connector{mux.PurposeCalls: &r.Calls, mux.PurposeBulk: &r.Bulk, mux.PurposeGroup: &r.group} {
		c.spawn = p.Go
		c.dial = func(ctx context.Context) (*mux.Conn, error) {
			conn, _, err := p.DialCalls(ctx, purpose, incarnation, addr)
			return conn, err
		}
	}
	r.gossip.spawn, r.gossip.eager = p.Go, true
	r.gossip.dial = func(ctx context.Context) (*mux.Conn, error) {
		return p.dialGossip(ctx, incarnation, addr)
	}
	return r
}

// reached is called when a connection was made to a peer or by it. Others to it,
// which could not be made so far, are tried at once.
func (p *Pool) markReachable(incarnation uint64) {
	if r := p.Find(incarnation); r != nil {
		for _, c := range r.connectors() {
			c.retryNow()
		}
	}
}

// Conn returns the connection for calls to a member.
func (p *Pool) Conn(ctx context.Context, m ring.Member) (*mux.Conn, error) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return nil, err
	}
	return r.Calls.get(ctx)
}

// Follow connects to members that have come, so that the first requests to them do not wait for
// that. It closes the connections to members that are lost: what was written to these is late for
// as long again as the link was cut. Gossip makes new ones, as it goes on trying to reach them: they
// may be alive after all. A member that has left answers what it was asked, and closes them by itself.
func (p *Pool) ViewChanged(before, v *cluster.View) {
	for _, m := range v.Joined(before) {
		if m.Incarnation != p.Incarnation {
			p.preconnect(m.Member, len(v.Members))
		}
	}
	for _, incarnation := range v.Lost(before) {
		if r := p.Find(incarnation); r != nil {
			r.drop()
		}
	}
}

// meetEvery is how often a member that has come is connected to, on average.
const preconnectSpacing = 5 * time.Millisecond

// meet connects to a member that has come. It waits for a moment before: all others connect to it, too.
func (p *Pool) preconnect(m ring.Member, members int) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return
	}
	p.Go(func(ctx context.Context) {
		task.Sleep(ctx, rand.N(time.Duration(members)*preconnectSpacing))
		if _, err := r.Calls.get(ctx); err == nil && p.Addr != "" { // clients are many: each makes this one when it needs it
			r.Bulk.connectAsync()
		}
	})
}

// Prune forgets the peers that are in no view and have not been wanted for a while.
func (p *Pool) Prune() {
	v := p.View.Load()
	now := p.Clock.Elapsed()
	p.mu.Lock()
	var idle []*Peer
	for incarnation, r := range p.byIncarnation {
		if _, ok := v.Find(incarnation); !ok && now-r.lastUsed > peerIdleTimeout {
			delete(p.byIncarnation, incarnation)
			idle = append(idle, r)
		}
	}
	if len(idle) > 0 {
		p.publishLocked()
	}
	p.mu.Unlock()
	for _, r := range idle {
		r.close()
	}
}

// All returns the members that connections are kept to, or would be made to again.
func (p *Pool) All() []*Peer {
	p.mu.Lock()
	defer p.mu.Unlock()
	all := make([]*Peer, 0, len(p.byIncarnation))
	for _, r := range p.byIncarnation {
		all = append(all, r)
	}
	return all
}

// Disconnect breaks all connections; they are made anew when wanted.
func (p *Pool) Disconnect() {
	for _, r := range p.All() {
		r.drop()
	}
}

// Close ends all connections. None is made after it.
func (p *Pool) Close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	for _, r := range p.All() {
		r.close()
	}
}

// Members lists the members in the view other than this node.
func (p *Pool) Members() []ring.Member {
	var others []ring.Member
	for _, m := range p.View.Load().Members {
		if m.Incarnation != p.Incarnation {
			others = append(others, m.Member)
		}
	}
	return others
}

// KnowsAddr reports whether a member other than this node lives at addr.
func (p *Pool) KnowsAddr(addr string) bool {
	for _, m := range p.Members() {
		if m.Addr == addr {
			return true
		}
	}
	return false
}

// Send implements [gossip.Link].
func (p *Pool) Send(to gossip.Peer, packet []byte) error {
	incarnation, err := local.ParseIncarnation(to.Name)
	if err != nil {
		return err
	}
	r, err := p.get(incarnation, to.Addr)
	if err != nil {
		return err
	}
	if via := r.route.via.Load(); via != nil {
		p.sendVia(r, via, packet)
		if r.gossip.Live.Load() == nil {
			return nil
		}
		// The link may be whole by now, and the member in between may die before that is known.
	}
	if err := r.gossip.send(timestampPacket(p.Clock.Elapsed(), packet)); IsGone(err) {
		if !r.gone.Swap(true) {
			p.hooks.Lost()
		}
		return err
	}
	return nil // only silent: the heartbeats find out
}

// Open implements [gossip.Link].
func (p *Pool) Open(ctx context.Context, to gossip.Peer) (net.Conn, error) {
	var incarnation uint64
	if to.Name != "" {
		var err error
		if incarnation, err = local.ParseIncarnation(to.Name); err != nil {
			return nil, err
		}
	}
	conn, _, err := p.dial(ctx, mux.PurposeStream, incarnation, to.Addr)
	var refusal *mux.HandshakeError
	if errors.As(err, &refusal) && refusal.Code == mux.RefusedIncarnation {
		err = fmt.Errorf("%w: %w", gossip.ErrReplaced, err)
	}
	return conn, err
}

// CallsTo returns the connection for calls to a member, nil if there is none.
func (p *Pool) LiveConn(m ring.Member) *mux.Conn {
	if r := p.Find(m.Incarnation); r != nil {
		return r.Calls.Live.Load()
	}
	return nil
}

// SinceHeard returns how long ago a member of a name in gossip last answered a
// call.
func (p *Pool) SinceHeard(name string) time.Duration {
	if incarnation, err := local.ParseIncarnation(name); err == nil {
		if r := p.Find(incarnation); r != nil {
			since := time.Duration(math.MaxInt64)
			if conn := r.Calls.Live.Load(); conn != nil {
				since = conn.SinceLastRead()
			}
			if heard := r.route.heard.Load(); heard != 0 {
				since = min(since, p.Clock.Elapsed()-time.Duration(heard))
			}
			return since
		}
	}
	return math.MaxInt64
}

// A Peer is one other process, by incarnation.
type Peer struct {
	Incarnation uint64
	addr        string
	Calls       connector
	Bulk        connector // what is large, so that it holds up no calls
	group       connector // leases and the log of linearizable caches, so that no values hold them up
	gossip      connector
	largeWrites *semaphore.Weighted       // bytes of large writes under way to it
	largeKeys   atomic.Pointer[largeKeys] // nil until it has given a large value
	Health      health
	gone        atomic.Bool // its process was found not to be there
	route       route
	monitor     livenessMonitor
	Limiter     callLimiter   // requests under way to it
	clockLead   atomic.Int64  // milliseconds that its clock is ahead of Elapsed of this node; 0: not known
	lastUsed    time.Duration // guarded by Pool.mu; when a caller wanted it last
}

func (r *Peer) connectors() []*connector { return []*connector{&r.gossip, &r.Calls, &r.Bulk, &r.group} }

// drop breaks all connections; they are made anew when wanted.
func (r *Peer) drop() {
	for _, c := range r.connectors() {
		c.drop()
	}
}

func (r *Peer) close() {
	for _, c := range r.connectors() {
		c.close()
	}
}

// Hooks connect a Pool to the parts of the node that deal with other members beside their
// connections. None may block.
type Hooks struct {
	Lost             func()                                              // a member seems to be gone
	Replaced         func(addr string, err error)                        // another process than the one that was expected answers at an address
	CompareClock     func(incarnation uint64, offset, rtt time.Duration) // a member's clock was compared with this one's
	MaxBody          func() int                                          // the greatest body of a request or reply
	MaxBytesInFlight func() int                                          // how many bytes of bodies there may be at a time, in each direction
	Panicked         func(*task.PanicError)                              // a function that makes connections panicked
}

// New returns a pool without connections.
func New(l *local.Member, link Config, hooks Hooks) *Pool {
	p := &Pool{
		Member: l, link: link, hooks: hooks, limiter: callLimiter{limit: maxCallsPerNode}, byIncarnation: make(map[uint64]*Peer),
		received: mux.NewBudget(hooks.MaxBytesInFlight), replies: mux.NewBudget(hooks.MaxBytesInFlight),
	}
	p.panics.log = hooks.Panicked
	p.Inbound = newInbound(p)
	p.publishLocked()
	return p
}

// IsGone reports whether err proves that the process which was dialed is not
// there: its host refused the connection, or another one lives at its address.
func IsGone(err error) bool {
	if errors.Is(err, syscall.ECONNREFUSED) {
		return true
	}
	var refusal *mux.HandshakeError
	return errors.As(err, &refusal) && refusal.Code == mux.RefusedIncarnation
}

// IsSelf reports whether err says that a node dialed itself.
func IsSelf(err error) bool {
	var refusal *mux.HandshakeError
	return errors.As(err, &refusal) && refusal.Code == mux.RefusedSelf
}

// MemberOf returns the member that a handshake identifies, without its zone and weight.
func MemberOf(from mux.Identity) ring.Member {
	return ring.Member{Name: from.Name, Addr: from.Addr, Incarnation: from.Incarnation}
}
