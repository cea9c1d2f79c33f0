package group

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// This file applies the Raft log on a voter, and keeps the log's clock.
//
// The leader stamps each entry with the log's time, so that all voters agree on when
// data expires. A follower sets its clock to the time of each entry that it receives,
// and lets the clock run from there. The entry has spent some time in transit, so the
// clock of the next leader may be behind, but is never ahead, apart from drift.
// Data can therefore expire late, but not early.

// clockInterval is the longest time between two entries while any data can expire.
const clockInterval = time.Second

// A logClock is a member's estimate of the log's time.
type logClock struct {
	offset time.Duration // log's time minus this member's Clock.Elapsed
	term   uint64        // term of the entry that last set the clock
	setAt  time.Duration // local time at which that entry arrived
}

// observe sets the clock from an entry that has arrived at the local time now. The entry
// may have been delayed, for example by a pause of this process. An earlier entry of the
// same leader then gives the better estimate.
func (c *logClock) observe(term uint64, stamp, now time.Duration) {
	offset := stamp - now
	if term == c.term {
		offset = max(offset, c.offset-maxDrift(now-c.setAt))
	}
	*c = logClock{offset, term, now}
}

// maxDrift returns how far two members' measurements of a duration may differ. Each clock
// may drift by 2%.
func maxDrift(d time.Duration) time.Duration { return d / 20 }

// logData is the state that results from the committed entries of a log.
type logData struct {
	committed *protocol.Group
	machine   Machine
	clock     logClock
}

// logState is this member's copy of the replicated log.
type logState struct {
	replica    Replica // nil if this member has no replica of the log
	logData            // zero until the replica has received a snapshot
	applied    uint64  // index up to which logData reflects the log
	leaderTerm uint64  // latest term in which the replica reported a leader
}

func (s *logState) bytes() int64 {
	if s.machine == nil {
		return 0
	}
	return s.machine.Bytes() + s.replica.Bytes()
}

// logTime returns the time on the log's clock. g.mu must be held.
func (g *Group) logTime() time.Duration { return g.Clock.Elapsed() + g.clock.offset }

// logEnd returns the end of this member's log. g.mu must be held.
func (g *Group) logEnd() (end protocol.LogEnd) {
	if g.replica != nil {
		end, _ = g.replica.Tail()
	}
	return end
}

// retainedBytes returns the size of the log that is kept for followers that fall behind.
func (g *Group) retainedBytes() int64 { return min(g.Capacity()/32, 4<<20) }

// Bytes returns the memory that this member's logs and machines take.
func (g *Group) Bytes() int64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	total := g.bytes()
	for _, d := range g.dormant {
		total += d.bytes()
	}
	if g.incoming != nil {
		total += g.incoming.machine.Bytes()
	}
	return total
}

// Inspect calls f with this member's machine, if it has one. The machine may be stale.
// f must be quick, and must not modify or keep the machine.
func (g *Group) Inspect(f func(m Machine, isLeader bool)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.machine != nil {
		f(g.machine, g.leaderState != nil)
	}
}

// startReplica starts this member's replica. If first is not nil, the member is an
// initial voter of a log that begins with that snapshot. Otherwise the replica starts
// empty. g.mu must be held.
func (g *Group) startReplica(first *snapshot) {
	o := Options{Self: g.Incarnation, Log: g.Log}
	if first != nil {
		g.logData = first.logData
		o.Voters = targetVoters(g.committed.Voters)
		o.Index = firstIndex(g.committed.Generation)
	}
	g.replica = must(g.Algorithm.Start(o))
}

// step passes a Raft message to the local replica, and returns the replica's response.
// It creates the replica on the first message.
func (g *Group) step(m protocol.RaftMessage) (response []byte) {
	g.withLock(func() {
		// A Raft message shows that every member of the proposal has accepted it.
		if p := g.promiseFor(m.Generation); p != nil {
			g.join(p.Group)
		}
		data := g.takeSnapshot(m.Snapshot)
		isOwnGroup := g.latest != nil && m.Generation == g.latest.Generation
		lacksSnapshot := m.Snapshot != 0 && data == nil
		if !isOwnGroup || g.isFrozen() || !g.participates() || lacksSnapshot {
			return
		}
		if g.replica == nil {
			g.startReplica(nil)
		}
		_ = g.replica.Step(m.Body) // Stale or invalid messages are dropped.
		if leader, _ := g.replica.Leader(); leader != 0 {
			g.quorumUntil = g.Clock.Elapsed() + g.leaseTime()
		}
		out := g.replica.Output()
		if out.Restored {
			g.stepDown()
			g.logData = data.logData
		}
		if out.Appended.Data != nil {
			g.clock.observe(out.Appended.Term, must(protocol.ReadLogEntry(out.Appended.Data)).Time, g.Clock.Elapsed())
		}
		response = out.Response
		if g.handleOutput(&out) {
			g.processOutput()
		}
	})
	return response
}

// processOutput handles the replica's output until there is none left. g.mu must be
// held.
func (g *Group) processOutput() {
	for more := true; more; {
		out := g.replica.Output()
		more = g.handleOutput(&out)
	}
}

// handleOutput applies committed entries, sends messages and handles leadership
// changes. It reports whether the replica has new output. g.mu must be held.
func (g *Group) handleOutput(out *Output) (more bool) {
	for _, e := range out.Committed {
		result, isCommand := g.apply(&g.logData, e)
		// The commands of one term are committed in the order of their proposal.
		if l := g.leaderState; isCommand && l != nil && l.term == e.Term {
			l.appended[0].finish(result, nil)
			l.appended = l.appended[1:]
		}
	}
	g.applied = out.Applied
	if g.machine != nil {
		g.adopt(g.committed)
		// Keep a follower's entries while they are cheaper to send than a snapshot. A
		// follower that is receiving a snapshot needs the entries that follow it.
		keep := g.retainedBytes()
		g.replica.Compact(keep, 2*keep+min(g.machine.Bytes(), g.Capacity()/2))
	}
	for _, m := range out.Messages {
		g.send(m)
	}
	g.updateLeadership()
	l := g.leaderState
	if l == nil {
		return false
	}
	for _, id := range out.Lagging {
		l.replicateTo(g, id)
	}
	l.serveConfirmed(out.Confirmed)
	more = l.appendBatch(g)
	return l.startConfirm(g) || more
}

// apply applies an entry to d. If the entry is a command, apply returns its result.
func (g *Group) apply(d *logData, entry Entry) (result any, isCommand bool) {
	e := must(protocol.ReadLogEntry(entry.Data))
	if !e.IsGroup {
		return d.machine.Apply(d.committed, entry.Index, e.Time, e.Data), true
	}
	// Skip proposals that were based on an outdated state.
	if next := must(protocol.ReadGroup(e.Data, g.CheckAddr)); next.Serial == d.committed.Serial+1 {
		d.committed = next
	}
	return nil, false
}

// must panics if err is not nil; see withLock. Only group members write to the log, so
// a malformed entry is a bug.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// snapshot returns a copy of the committed state. g.mu must be held.
func (g *Group) snapshot() *snapshot {
	return newSnapshot(logData{g.committed, g.machine.Clone(), logClock{offset: g.clock.offset}})
}

// snapshotWithTail is like snapshot, but also applies the entries that are not known to
// be committed, because a dead leader may have acknowledged them. g.mu must be held.
func (g *Group) snapshotWithTail() *snapshot {
	s := g.snapshot()
	_, tail := g.replica.Tail()
	for _, e := range tail {
		g.apply(&s.logData, e)
	}
	return s
}

// dormantTime is how long a member keeps the log of a group that it may return to.
const dormantTime = 10 * time.Minute

// A dormantLog is the log of a generation that this member has left. If the member
// returns, it must continue with the same log, because Raft does not allow a voter to
// forget its entries or its vote.
type dormantLog struct {
	logState // zero once the log has been dropped
	until    time.Duration
}

// suspendLog records that this member is leaving its generation. It keeps the log if
// that generation may still be running. g.mu must be held.
func (g *Group) suspendLog(mayReturn bool) {
	switch {
	case g.replica == nil:
	case mayReturn:
		g.dormant[g.generation()] = dormantLog{g.logState, g.Clock.Elapsed() + dormantTime}
	default:
		g.dormant[g.generation()] = dormantLog{}
	}
}

// resumeLog continues with this member's earlier log of a generation, if it had one. If
// the log has been dropped, the member cannot vote until it restarts. g.mu must
// be held.
func (g *Group) resumeLog(generation uint64) {
	d, returning := g.dormant[generation]
	delete(g.dormant, generation)
	g.logState = d.logState
	if returning && d.replica == nil && !g.released {
		g.released = true
		g.Error("member returned to a consensus group whose log it has dropped; restart it to restore its vote",
			"generation", generation)
	}
}

// dropUnusedLogs frees old dormant logs, and a snapshot whose sender has given up. g.mu
// must be held.
func (g *Group) dropUnusedLogs(now time.Duration) {
	for generation, d := range g.dormant {
		if now > d.until {
			g.dormant[generation] = dormantLog{}
		}
	}
	// In a recovery, a complete snapshot waits until the slowest voter has received it.
	if g.incoming != nil && g.hasQuorum() && now-g.incoming.receivedAt > time.Minute {
		g.incoming = nil
	}
}
