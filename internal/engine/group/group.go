// Package group maintains this node's membership in the consensus group that
// manages linearizable caches. It discovers or bootstraps the group, renews
// this member's lease, and acts as a voter or leader when required. Package
// linear uses the resulting epochs and leases to route requests.
//
// The group replicates only its membership, as a sequence of epochs, and never
// cache data. The main invariant is that no member with a valid lease uses a
// closed epoch. epoch.go computes the leader's proposals, and an [Algorithm]
// commits them.
package group

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	// tickInterval is short enough that a failed leader is replaced before the
	// leases expire.
	tickInterval  = 25 * time.Millisecond
	renewInterval = LeaseTime / 3
	retryInterval = LeaseTime / 20 // delay after a failed lease request

	// quorumLossDelay is how long lease requests must keep failing after the
	// lease has expired before QuorumLost returns true. The delay leaves time
	// for a leader election.
	quorumLossDelay = 500 * time.Millisecond
)

// Config holds the dependencies and settings of a [Group]. Its functions must
// not call back into the Group.
type Config struct {
	Algorithm Algorithm
	// Call sends a request to a member and returns its reply. It must apply a
	// short timeout.
	Call func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error)
	// NodeMeta returns this member's metadata. It is nil on a client, which
	// follows the group without joining it.
	NodeMeta func() *protocol.NodeMeta
	// CheckAddr validates a member address received from a peer.
	CheckAddr func(string) error
	// SettleTime is how long membership must be stable before the members
	// bootstrap a group.
	SettleTime time.Duration

	// OnAdopt is called with each newly committed group state, before this
	// member reports that it has adopted the state.
	OnAdopt func(*protocol.Group)
	// Synced returns the latest epoch in which all of this member's shards were
	// synced, or 0 if there is none.
	Synced func() uint64
	// OnLost is called when this member's group is superseded by another group.
	// All data stored under the given generation must be discarded.
	OnLost func(generation uint64)
}

// A Group is this node's participant in the consensus group. It is safe for
// concurrent use.
type Group struct {
	*local.Member
	Config

	lease atomic.Pointer[Lease]
	// failingSince is the local time since which lease requests have been
	// failing, or 0 if the last request succeeded.
	failingSince atomic.Int64
	// changed fires when a lease is acquired or dropped, or a new state is
	// adopted.
	changed task.Signal
	wake    chan struct{} // wake triggers an immediate lease renewal.

	// mu guards all fields below.
	mu         sync.Mutex
	generation uint64          // ID of the current group, or 0 if there is none
	latest     *protocol.Group // latest committed state seen from any source, or nil
	election                   // most recent known election
	hadLease   bool            // whether this member has had a lease and may store data
	// rival is the most recently observed other group that has a quorum.
	rival    rivalGroup
	released bool // whether the leader has allowed this member to leave
	logState
	leaderState  *leaderState   // nil unless this member is the leader
	dormant      dormantGroup   // group most recently abandoned as presumed dead
	confirmToken uint64         // token of the latest Replica.Confirm call
	broken       error          // fatal error that removed this member from the group
	inflight     map[uint64]int // number of Raft messages in flight, by recipient
}

// logState is this member's state of the replicated log.
type logState struct {
	replica    Replica         // nil if this member has no replica of the log
	leaderTerm uint64          // latest term in which the replica reported a leader
	committed  *protocol.Group // state produced by the local log, or nil
}

// A dormantGroup holds this member's state for a group that the member has
// abandoned because the group appeared to be dead. If the group turns out to be
// alive, the member rejoins with the same log, because Raft does not allow a
// voter to lose its log entries or its vote.
type dormantGroup struct {
	generation uint64
	log        logState
	latest     *protocol.Group
}

// An election holds the latest known result of a leader election.
type election struct {
	leader uint64 // ID of the leader, or 0 if unknown
	term   uint64 // leader's term; leaders of earlier terms are stale
	// leaderSeenAt is when the group was last known to have a leader, or when
	// this member joined it.
	leaderSeenAt time.Duration
	voters       []uint64 // last known set of voters
}

// A Lease allows this member to serve reads under a committed group state. It
// is immutable.
type Lease struct {
	Group *protocol.Group
	Until time.Duration // expiry time, on a clock that keeps running during suspend
}

// New returns a Group for the local member. It is inactive until Run is called.
func New(l *local.Member, c Config) *Group {
	return &Group{Member: l, Config: c, wake: make(chan struct{}, 1), inflight: make(map[uint64]int)}
}

// Lease returns this member's lease, or nil if it has none. The returned lease
// may have expired.
func (g *Group) Lease() *Lease { return g.lease.Load() }

// HasLease reports whether this member currently has a valid lease.
func (g *Group) HasLease() bool { return g.HasLeaseAt(g.Clock.Elapsed()) }

// HasLeaseAt reports whether this member's lease is valid at the given time on
// its clock, typically the start of the request being served.
func (g *Group) HasLeaseAt(at time.Duration) bool {
	l := g.lease.Load()
	return l != nil && at < l.Until
}

// QuorumLost reports whether this member's lease requests have been failing for
// a while, which means that it is partitioned from the majority or that the
// majority is down. An expired lease alone, for example after a process pause,
// is not enough. On a client, QuorumLost reports whether no member with a lease
// is reachable.
func (g *Group) QuorumLost() bool {
	l, failingSince := g.lease.Load(), time.Duration(g.failingSince.Load())
	switch {
	case failingSince == 0:
		return false
	case l == nil: // Allow more time for the first lease.
		return g.Clock.Elapsed() > failingSince+SilenceTimeout
	default:
		return g.Clock.Elapsed() > max(l.Until, failingSince)+quorumLossDelay
	}
}

// Committed returns the latest group state known to be committed, or nil if
// there is none.
func (g *Group) Committed() *protocol.Group {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.latest
}

// Changed returns a channel that is closed when this member next acquires or
// drops a lease, or adopts a new group state.
func (g *Group) Changed() <-chan struct{} { return g.changed.Next() }

// Renew triggers an immediate lease renewal, which also exchanges the latest
// state with the leader. It does not block.
func (g *Group) Renew() {
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// NotifyChanged wakes the goroutines waiting on Changed and triggers a lease
// renewal, so that the leader receives this member's new state.
func (g *Group) NotifyChanged() {
	g.changed.Fire()
	g.Renew()
}

// Run participates in the group and renews this member's lease until ctx is
// done.
func (g *Group) Run(ctx context.Context) {
	g.Go(g.runTicker)
	r := renewer{Group: g}
	for ctx.Err() == nil && !g.isBroken() {
		if !r.stopped && !g.isEligible() {
			r.releaseLease(ctx) // From now on this node follows the group as a client.
		}
		delay := r.step(ctx)
		timer := time.NewTimer(delay)
		select {
		case <-timer.C:
		case <-g.wake:
			timer.Stop()
		case <-ctx.Done():
			timer.Stop()
		}
	}
	if !r.stopped {
		r.releaseLease(ctx)
	}
}

func (g *Group) isBroken() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.broken != nil
}

// isEligible reports whether this member may be part of a group. It returns
// false after the member has been released or its consensus algorithm has
// panicked.
func (g *Group) isEligible() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.broken == nil && !g.released
}

// runTicker ticks the replica and drives the leader's proposals until ctx is
// done. Ticks are jittered so that members do not campaign simultaneously and
// split the vote.
func (g *Group) runTicker(ctx context.Context) {
	timer := time.NewTimer(task.Jitter(tickInterval))
	defer timer.Stop()
	for ctx.Err() == nil {
		select {
		case <-timer.C:
			timer.Reset(task.Jitter(tickInterval))
			g.withLock(func() {
				if g.replica != nil {
					g.replica.Tick()
					g.processOutput()
				}
				if g.leaderState != nil {
					g.leaderState.propose(g)
				}
			})
		case <-ctx.Done():
		}
	}
}

// ErrBroken indicates that this member left the group because the consensus
// algorithm panicked.
var ErrBroken = errors.New("peercache: the consensus algorithm panicked")

// withLock calls f with g.mu held. If f panics, withLock recovers, discards the
// replica and permanently removes this member from the group, so that the host
// process keeps running.
func (g *Group) withLock(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer func() {
		if p := recover(); p != nil {
			g.Error("consensus algorithm panicked; linearizable caches are disabled on this node",
				task.NewPanicError(p).Attrs())
			g.broken = ErrBroken
			g.clearState()
		}
	}()
	f()
}

// Leave blocks until the group has released this member, or until no other
// member can take over its data. The member must already be in the Leaving
// state.
func (g *Group) Leave(ctx context.Context) error {
	for {
		changed, viewChanged := g.changed.Next(), g.View.Changed()
		g.Renew()
		if !g.isEligible() || !g.hasSuccessors(ctx) {
			return nil
		}
		timer := time.NewTimer(renewInterval)
		select {
		case <-changed:
		case <-viewChanged:
		case <-timer.C:
		case <-ctx.Done():
		}
		if timer.Stop(); ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// hasSuccessors reports whether any other member can take over this member's
// data. Such a member must not be leaving, and must either be in the group or
// be about to join it. No member can join while the group has no leader.
func (g *Group) hasSuccessors(ctx context.Context) bool {
	latest := g.Committed()
	if latest == nil {
		return false
	}
	var others []ring.Member
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation || m.State == ring.Leaving {
			continue
		}
		if latest.Current().Find(m.Incarnation) != nil {
			return true
		}
		others = append(others, m.Member)
	}
	g.mu.Lock()
	leaderless := g.isLeaderless()
	g.mu.Unlock()
	if leaderless {
		return false
	}
	willJoin := make(chan bool, len(others))
	for _, m := range others {
		if !g.Go(func(context.Context) {
			a, err := g.sendRenewal(ctx, m, &protocol.LeaseRequest{Generation: latest.Generation})
			// Assume that an unresponsive member may still join.
			willJoin <- a.Participates || err != nil
		}) {
			return false
		}
	}
	for range others {
		if <-willJoin {
			return true
		}
	}
	return false
}

// clearState discards this member's replica, group state and lease. g.mu must
// be held.
func (g *Group) clearState() {
	if g.leaderState != nil {
		g.leaderState.stepDown()
	}
	g.leaderState, g.logState, g.latest, g.voters = nil, logState{}, nil, nil
	g.leader, g.term = 0, 0
	g.lease.Store(nil)
	g.changed.Fire()
}

// maybeJoin switches this member to a newly discovered group, if appropriate.
// hasQuorum reports whether the discovered group is known to have a quorum.
// g.mu must be held.
//
// A member without a group joins any group. A member that already has a group
// switches only if both of these conditions hold:
//
//   - The discovered group has a quorum. Without this check, a single survivor
//     of a dead group would pull all other members into that group.
//   - The discovered group supersedes the current group, or the current group
//     has been leaderless for too long.
func (g *Group) maybeJoin(generation uint64, hasQuorum bool) {
	if generation == 0 || generation == g.generation {
		return
	}
	if g.generation != 0 && (!hasQuorum || !supersedes(generation, g.generation) && !g.isLeaderless()) {
		return
	}
	before, hadData := g.generation, g.latest != nil && g.latest.FirstLeasedEpoch != 0
	reset := sameGroup(before, generation) && supersedes(generation, before)
	if before != 0 && !reset && !g.rival.observe(generation, g.Clock.Elapsed()) {
		return
	}
	g.hadLease = g.hadLease && reset
	g.clearState()
	g.generation, g.leaderSeenAt = generation, g.Clock.Elapsed()
	if s := g.dormant; before == 0 && s.generation == generation && g.broken == nil {
		g.logState, g.latest = s.log, s.latest
	} else {
		g.failingSince.Store(0)
	}
	g.Renew()
	if before != 0 && !reset {
		g.Warn("consensus group superseded by another group; discarding linearizable cache data",
			"generation", generation)
		if hadData {
			g.OnLost(before)
		}
	}
}

// A rivalGroup tracks observations of another group that has a quorum.
type rivalGroup struct {
	generation uint64
	// first and last are the local times at which a member of that group was
	// first and last seen with a lease.
	first, last time.Duration
}

// observe records a response from a member that has a lease in another group.
// It returns true once such responses have been arriving for longer than one
// lease duration, which proves that the group has a quorum. A single response
// proves nothing, because the group may have lost its quorum after granting the
// lease.
func (m *rivalGroup) observe(generation uint64, now time.Duration) bool {
	if m.generation != generation || now-m.last > SilenceTimeout {
		*m = rivalGroup{generation: generation, first: now}
	}
	m.last = now
	return now-m.first > LeaseExpiry
}

// isLeaderless reports whether the group has had no known leader for longer
// than SilenceTimeout. g.mu must be held.
func (g *Group) isLeaderless() bool { return g.Clock.Elapsed()-g.leaderSeenAt > SilenceTimeout }

// adopt installs a committed group state if it belongs to the current group and
// is newer than the latest known state. g.mu must be held.
func (g *Group) adopt(next *protocol.Group) {
	if next.Generation != g.generation || g.latest != nil && next.Serial <= g.latest.Serial {
		return
	}
	g.latest = next
	g.OnAdopt(next)
	if l := g.lease.Load(); l != nil {
		g.lease.Store(&Lease{next, l.Until})
	}
	g.changed.Fire()
}

// processOutput applies the replica's committed commands, sends its messages
// and handles leadership changes. g.mu must be held.
func (g *Group) processOutput() {
	for more := true; more; {
		out := g.replica.Output()
		before := g.committed
		if out.State != nil {
			g.committed = g.decodeState(out.State)
		}
		for _, c := range out.Commands {
			// Skip proposals that were based on an outdated state.
			if next := g.decodeState(c); next.Serial == g.committed.Serial+1 {
				g.committed = next
			}
		}
		if out.Applied && g.committed != nil {
			g.replica.Keep(g.committed.Append(nil))
		}
		if g.committed != before {
			g.adopt(g.committed)
		}
		for _, m := range out.Messages {
			g.send(m)
		}
		more = g.updateLeadership(out.Confirmed)
	}
}

// updateLeadership starts or stops acting as leader according to the replica's
// status, and grants the leases whose leadership check has succeeded. It
// reports whether the replica may have new output.
func (g *Group) updateLeadership(confirmed []uint64) bool {
	s := g.replica.Status()
	isLeader := s.Leader == g.Incarnation
	if !isLeader && g.leader == g.Incarnation {
		g.leader, g.term = 0, g.term+1
	}
	// Record each term's leader only once. A replica that has been removed from
	// the configuration keeps reporting a stale leader.
	if s.Leader != 0 && s.Term != g.leaderTerm {
		g.leaderTerm = s.Term
		g.observeLeader(s.Leader, s.Term)
	}
	if isLeader {
		g.voters = s.Voters
	}
	switch {
	case isLeader && (g.leaderState == nil || g.leaderState.term != s.Term):
		if g.leaderState != nil {
			g.leaderState.stepDown()
		}
		g.leaderState = newLeaderState(s.Term, g.Clock.Elapsed())
		g.Renew()
	case !isLeader && g.leaderState != nil:
		g.leaderState.stepDown()
		g.leaderState = nil
	}
	if g.leaderState == nil {
		return false
	}
	g.leaderState.broadcast(g)
	return g.leaderState.grantConfirmed(g, confirmed)
}

// observeLeader records that the given member was elected leader in the given
// term. It returns false and records nothing if the member's ID is 0 or a later
// term is already known. g.mu must be held.
func (g *Group) observeLeader(leader, term uint64) bool {
	if leader == 0 || term < g.term {
		return false
	}
	g.leader, g.term = leader, term
	return true
}

// observeNotLeader records a response in which member id stated that it is not
// the leader. It also records that all terms earlier than the given term have
// ended. g.mu must be held.
//
// The term must come from the member's response. Incrementing the local term
// instead would discard a valid leader in this race:
//
//  1. The member responds that it is not the leader.
//  2. The member is elected, and the local replica reports the election.
//  3. The response arrives.
func (g *Group) observeNotLeader(id, term uint64) {
	// Never clear the leader if it is this member. Only the local replica
	// determines whether this member is the leader.
	if g.leader == id && id != g.Incarnation {
		g.leader, g.term = 0, max(g.term, term)
	}
}

// decodeState decodes a group state from the log. It panics on malformed data,
// since only group members write to the log.
func (g *Group) decodeState(state []byte) *protocol.Group {
	next, err := protocol.ReadGroup(state, g.CheckAddr)
	if err != nil {
		panic(err)
	}
	return next
}

// maxInflight limits the Raft messages in flight to one member. Further
// messages are dropped.
const maxInflight = 32

// send sends a Raft message to another replica asynchronously. g.mu must be
// held.
func (g *Group) send(m Message) {
	to, ok := g.find(m.To)
	if !ok || g.inflight[m.To] >= maxInflight {
		return
	}
	g.inflight[m.To]++
	body := protocol.EncodeRaft(g.generation, m.Body)
	started := g.Go(func(ctx context.Context) {
		// Ignore errors, because Raft retransmits lost messages.
		_, _ = g.Call(ctx, to, mux.Request{Op: protocol.OpRaft, Body: body})
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.inflight[m.To]--; g.inflight[m.To] == 0 {
			delete(g.inflight, m.To)
		}
	})
	if !started {
		delete(g.inflight, m.To)
	}
}

// Find looks up a member by incarnation, first in the current view and then in
// the group's epochs.
func (g *Group) Find(id uint64) (ring.Member, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.find(id)
}

// find is like Find, but g.mu must be held.
func (g *Group) find(id uint64) (ring.Member, bool) {
	if a, ok := g.View.Load().Find(id); ok {
		return a.Member, true
	}
	if g.latest != nil {
		for _, e := range slices.Backward(g.latest.Epochs) {
			if m := e.Find(id); m != nil {
				return m.Member, true
			}
		}
	}
	return ring.Member{}, false
}
