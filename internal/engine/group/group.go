// Package group maintains this node's membership in the consensus group that
// manages linearizable caches. It finds, founds or recovers the group, renews
// this member's lease, and acts as a voter or leader when required. Package
// linear uses the resulting epochs and leases to route requests.
//
// The group replicates only its membership, as a sequence of epochs, and never
// cache data. There are two invariants:
//
//   - No member with a valid lease uses a closed epoch. epoch.go computes the
//     leader's proposals, and an [Algorithm] commits them.
//   - No process founds a group while another group that it has heard of may be
//     alive. See recovery.go.
package group

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
)

// Config holds the dependencies and settings of a [Group]. Its functions must
// not call back into the Group.
type Config struct {
	Algorithm Algorithm
	// Settings is this node's configuration, without zero fields.
	Settings Settings
	// Call sends a request to a member and returns its reply.
	Call func(ctx context.Context, to ring.Member, req mux.Request, wait peer.Wait) (mux.Reply, error)
	// NodeMeta returns this member's metadata. It is nil on a client, which
	// follows the group without joining it.
	NodeMeta func() *protocol.NodeMeta
	// CheckAddr validates a member address received from a peer.
	CheckAddr func(string) error
	// SettleTime is how long membership must be stable before the members
	// found a group.
	SettleTime time.Duration

	// OnAdopt is called with each newly committed group state, before this
	// member reports that it has adopted the state.
	OnAdopt func(*protocol.Group)
	// Progress returns the state of this member's data.
	Progress func() Progress
	// OnDiscard is called when this member moves to a group with different data.
	// All data stored under the given generation must be discarded. served
	// reports whether this member has had a lease on that data.
	OnDiscard func(generation uint64, served bool)
	// OnDataLost is called on one member when a failed group is replaced by an
	// empty group.
	OnDataLost func()
}

// Progress describes the state of a member's data.
type Progress struct {
	// Synced is the latest epoch in which all of the member's shards were synced,
	// or 0 if there is none. SyncAttempted ignores unavailable shards.
	Synced, SyncAttempted uint64
	InUse                 bool // whether the member knows of a write to any cache
}

// A Group is this node's participant in the consensus group. It is safe for
// concurrent use.
type Group struct {
	*local.Member
	Config

	lease atomic.Pointer[Lease]
	// groupLease is the lease duration of the latest state, or 0 if there is none.
	groupLease atomic.Int64
	// runningTime is a clock that stands still while this process is paused. It counts
	// nanoseconds, and runTicker advances it on each tick.
	runningTime atomic.Int64
	// failingSince is the runningTime since which lease requests have been
	// failing, or 0 if the last request showed that the group has a quorum.
	failingSince atomic.Int64
	// changed fires when a lease is acquired or dropped, a new state is adopted,
	// or this member becomes settled.
	changed task.Signal
	wake    chan struct{} // wake triggers an immediate lease renewal.

	// mu guards all fields below.
	mu       sync.Mutex
	latest   *protocol.Group // latest committed state of this node's group, or nil
	election                 // most recent known election
	logState
	leaderState *leaderState // nil unless this member is the leader
	// dormant holds the logs of the generations that this member has left. If it
	// returns to one, it must continue with the same log, because Raft does not
	// allow a voter to lose its log entries or its vote.
	dormant map[uint64]logState

	hadLease bool  // whether this member has had a lease on its present data
	settled  bool  // whether the leader has reported LeaseResponse.Settled
	released bool  // whether this member has left and follows the group as a client
	broken   error // fatal error that removed this member from the group
	warned   bool  // whether the warning about a large cluster has been logged

	knowledge
	confirmToken uint64             // token of the latest Replica.Confirm call
	inflight     map[uint64]backlog // by recipient
}

// logState is this member's state of the replicated log.
type logState struct {
	replica    Replica         // nil if this member has no replica of the log
	leaderTerm uint64          // latest term in which the replica reported a leader
	committed  *protocol.Group // state produced by the local log, or nil
}

// An election holds the latest known result of a leader election.
type election struct {
	leader uint64 // ID of the leader, or 0 if unknown
	term   uint64 // leader's term; leaders of earlier terms are stale
	// quorumUntil is one lease after the group was last known to have a leader.
	quorumUntil time.Duration
}

// A Lease allows this member to serve reads under a committed group state. It
// is immutable.
type Lease struct {
	Group *protocol.Group
	Until time.Duration // expiry time, on a clock that keeps running during suspend
}

// New returns a Group for the local member. It is inactive until Run is called.
func New(l *local.Member, c Config) *Group {
	return &Group{
		Member: l, Config: c, wake: make(chan struct{}, 1), knowledge: newKnowledge(),
		dormant: make(map[uint64]logState), inflight: make(map[uint64]backlog),
	}
}

// leaseTime returns the duration of a lease. All other intervals derive from it.
func (g *Group) leaseTime() time.Duration {
	if lease := g.groupLease.Load(); lease != 0 {
		return time.Duration(lease)
	}
	return g.Settings.Lease
}

// tickInterval is short enough that a failed leader is replaced before the leases
// expire.
func (g *Group) tickInterval() time.Duration { return g.leaseTime() / 40 }

// retryInterval is the delay after a failed lease request.
func (g *Group) retryInterval() time.Duration { return min(g.leaseTime(), DefaultLease) / 20 }

// wait returns how long the group waits for a reply.
func (g *Group) wait() peer.Wait { return peer.Wait{Limit: max(g.leaseTime(), DefaultLease) / 4} }

// call sends a request with a short timeout, and records any proof of the
// member's death that the error contains. g.mu must not be held.
func (g *Group) call(ctx context.Context, to ring.Member, op uint8, body []byte) (mux.Reply, error) {
	reply, err := g.Call(ctx, to, mux.Request{Op: op, Body: body}, g.wait())
	g.ObserveError(to, err)
	return reply, err
}

// generation returns the ID of this node's group, or 0 if there is none. g.mu
// must be held.
func (g *Group) generation() uint64 {
	if g.latest == nil {
		return 0
	}
	return g.latest.Generation
}

// hasQuorum reports whether the group has had a leader within the last lease.
// g.mu must be held.
func (g *Group) hasQuorum() bool { return g.Clock.Elapsed() < g.quorumUntil }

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
// majority is down. An expired lease is not enough while the member reaches another
// member that has a lease, for example during the search for a relay to the leader.
// A pause of this process does not count as time in which requests have been failing,
// because a pause makes a request fail even if the quorum is intact. On a client,
// QuorumLost reports whether no member with a lease is reachable.
func (g *Group) QuorumLost() bool {
	l, failingSince := g.lease.Load(), g.failingSince.Load()
	failingFor := time.Duration(g.runningTime.Load() - failingSince)
	switch {
	case failingSince == 0:
		return false
	case l == nil: // Allow more time for the first lease.
		return failingFor > silenceTimeout(g.leaseTime())
	default: // Allow time for a leader election.
		return min(failingFor, g.Clock.Elapsed()-l.Until) > g.leaseTime()/2
	}
}

// Committed returns the latest group state known to be committed, or nil if
// there is none.
func (g *Group) Committed() *protocol.Group {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.latest
}

// Settled reports whether the group has finished integrating this member, so
// that another member can safely stop. The result does not change back to false
// during later membership changes.
func (g *Group) Settled() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.settled
}

// Changed returns a channel that is closed when this member next acquires or
// drops a lease, adopts a new group state, or becomes settled.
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
	g.Go(g.runSurveys)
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

// participates reports whether this node may vote in a present or future group.
// g.mu must be held.
func (g *Group) participates() bool { return g.NodeMeta != nil && g.broken == nil && !g.released }

// runTicker ticks the replica and drives the leader's proposals until ctx is
// done. Ticks are jittered so that members do not campaign simultaneously and
// split the vote.
func (g *Group) runTicker(ctx context.Context) {
	timer := time.NewTimer(task.Jitter(g.tickInterval()))
	defer timer.Stop()
	for lastTick := g.Clock.Elapsed(); ctx.Err() == nil; {
		select {
		case <-timer.C:
			now := g.Clock.Elapsed()
			g.runningTime.Add(int64(min(now-lastTick, 2*g.tickInterval()))) // A longer gap is a pause.
			lastTick = now
			timer.Reset(task.Jitter(g.tickInterval()))
			g.withLock(func() {
				if g.replica != nil && !g.isFrozen() {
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
			g.stopLog()
			g.latest = nil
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
		timer := time.NewTimer(DefaultLease / 3)
		select {
		case <-changed:
		case <-viewChanged:
		case <-timer.C:
		case <-ctx.Done():
		}
		if timer.Stop(); ctx.Err() != nil {
			return protocol.Errorf("shutdown: %w: linearizable caches: %s", ctx.Err(), g.leaveObstacle())
		}
	}
}

// leaveObstacle explains why the group has not released this member.
func (g *Group) leaveObstacle() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	var unreachable []string
	if g.latest != nil {
		for _, m := range g.latest.Listed() {
			name := m.String()
			if !g.inView(m.Incarnation) && !g.isDead(m.Incarnation) && !slices.Contains(unreachable, name) {
				unreachable = append(unreachable, name)
			}
		}
	}
	if len(unreachable) == 0 {
		return "the other members have not taken over this member's shards and vote"
	}
	return "the consensus group cannot release this member without " + strings.Join(unreachable, ", ")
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
	leaderless := g.Clock.Elapsed() > g.quorumUntil+silenceTimeout(g.leaseTime())
	g.mu.Unlock()
	if leaderless {
		return false
	}
	statuses := g.query(ctx, others, 0)
	// Assume that an unresponsive member may still join.
	return len(statuses) < len(others) ||
		slices.ContainsFunc(statuses, func(s protocol.GroupStatus) bool { return s.Member != nil })
}

// Retire ends this member's participation for good and tells the other members,
// who accept the message as proof of its death. It must be the last step of a
// graceful shutdown.
func (g *Group) Retire(ctx context.Context) {
	g.withLock(func() {
		g.released = true
		g.stopLog()
	})
	g.query(ctx, g.viewMembers(), g.Incarnation)
}

// stopLog detaches this member's replica and drops its lease. g.mu must be held.
func (g *Group) stopLog() {
	if g.leaderState != nil {
		g.leaderState.stepDown()
	}
	g.leaderState, g.logState, g.election = nil, logState{}, election{}
	g.lease.Store(nil)
	g.changed.Fire()
}

// join moves this node to the generation of the given state. g.mu must be held.
func (g *Group) join(next *protocol.Group) {
	before := g.latest
	if before != nil {
		// A group that still has a quorum may have diverged from its successor.
		continues := SameLineage(before.Generation, next.Generation) && before.Generation < next.Generation
		if !continues || g.hasQuorum() {
			if g.hadLease {
				g.Error("consensus group superseded by another group; discarding linearizable cache data",
					"generation", next.Generation)
			}
			g.OnDiscard(before.Generation, g.hadLease)
			g.hadLease, g.settled = false, false
		}
		g.dormant[before.Generation] = g.logState
	}
	promise := g.promiseFor(next.Generation)
	g.stopLog()
	g.latest, g.logState = nil, g.dormant[next.Generation]
	delete(g.dormant, next.Generation)
	g.joined()
	g.failingSince.Store(0)
	if promise != nil && promise.Group.HasVoter(g.Incarnation) && g.participates() {
		g.startReplica(promise.Group)
	}
	g.adopt(next)
	g.Renew()
}

// startReplica starts this member's replica. If first is not nil, the member is an
// initial voter of a log that begins with that state. Otherwise the replica starts
// empty. g.mu must be held.
func (g *Group) startReplica(first *protocol.Group) {
	o := Options{Self: g.Incarnation, Log: g.Log}
	if first != nil {
		o.Voters, o.State = targetVoters(first.Voters), first.Append(nil)
	}
	replica, err := g.Algorithm.Start(o)
	if err != nil {
		panic(err)
	}
	g.replica, g.committed = replica, first
}

// adopt installs a committed state of this node's group if it is newer than the
// latest known state. g.mu must be held.
func (g *Group) adopt(next *protocol.Group) {
	if g.latest != nil && (next.Generation != g.latest.Generation || next.Serial <= g.latest.Serial) {
		return
	}
	g.logExpiries(next)
	g.latest = next
	g.groupLease.Store(int64(next.Lease))
	g.OnAdopt(next)
	if g.hasQuorum() {
		maps.DeleteFunc(g.deaths, func(id uint64, _ death) bool { return !next.Lists(id) })
	}
	// Use this member's own minimum, with which it would found a group after a restart.
	if members := countAddrs(next.Current()); members >= 2*g.Settings.MinMembers && g.participates() && !g.warned {
		g.warned = true
		g.Warn("cluster is large enough to form two consensus groups; raise MinMembers to a majority",
			"members", members, "min_members", g.Settings.MinMembers)
	}
	if l := g.lease.Load(); l != nil {
		g.lease.Store(&Lease{next, l.Until})
	}
	g.changed.Fire()
}

// countAddrs returns the number of distinct addresses in an epoch. A restarted
// process briefly shares an epoch with its dead predecessor.
func countAddrs(e *protocol.Epoch) int {
	addrs := make(map[string]bool)
	for _, m := range e.Members {
		addrs[m.Addr] = true
	}
	return len(addrs)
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
		g.Renew() // A new leader grants no lease until it has heard from enough members.
	}
	if isLeader {
		// A leader without a quorum steps down within an election timeout.
		g.quorumUntil = g.Clock.Elapsed() + g.leaseTime()
	}
	switch {
	case isLeader && (g.leaderState == nil || g.leaderState.term != s.Term):
		if g.leaderState != nil {
			g.leaderState.stepDown()
		}
		g.leaderState = newLeaderState(s.Term, g.Clock.Elapsed())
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
// term, unless the member's ID is 0 or a later term is already known. g.mu must
// be held.
func (g *Group) observeLeader(leader, term uint64) {
	if leader != 0 && term >= g.term {
		g.leader, g.term = leader, term
	}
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

// Limits on the Raft messages in flight to one member. Further messages are dropped.
// Raft repeats unacknowledged entries with every heartbeat, which would otherwise keep a
// slow link so congested that no leader lasts.
const (
	maxInflight = 32
	// maxInflightBytes does not apply to heartbeats, votes and other small messages.
	maxInflightBytes  = 4 << 10
	smallMessageBytes = 128
)

// A backlog counts the Raft messages in flight to one member.
type backlog struct{ messages, bytes int }

// send sends a Raft message to another replica asynchronously. g.mu must be
// held.
func (g *Group) send(m Message) {
	to, ok := g.find(m.To)
	b, size := g.inflight[m.To], len(m.Body)
	if !ok || b.messages >= maxInflight || b.bytes >= maxInflightBytes && size > smallMessageBytes {
		return
	}
	req := mux.Request{Op: protocol.OpRaft, Body: protocol.EncodeRaft(g.generation(), m.Body)}
	wait := g.wait()
	if size > smallMessageBytes { // The message must count for as long as it occupies the link.
		wait = peer.Wait{Silence: wait.Limit, Limit: silenceTimeout(g.leaseTime())}
	}
	if g.Go(func(ctx context.Context) {
		_, err := g.Call(ctx, to, req, wait)
		g.ObserveError(to, err) // Raft retransmits lost messages.
		g.mu.Lock()
		defer g.mu.Unlock()
		if b := g.inflight[m.To]; b.messages > 1 {
			g.inflight[m.To] = backlog{b.messages - 1, b.bytes - size}
		} else {
			delete(g.inflight, m.To)
		}
	}) {
		g.inflight[m.To] = backlog{b.messages + 1, b.bytes + size}
	}
}

// Find looks up a member by incarnation, first in the current view and then in
// the group state.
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
		for _, m := range g.latest.Listed() {
			if m.Incarnation == id {
				return m, true
			}
		}
	}
	return ring.Member{}, false
}
