package group

import (
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// reproposeTicks is how many ticks the leader waits before it repeats an
// uncommitted proposal.
const reproposeTicks = 5

// leaderState is the state that this member keeps while it is the leader. It is
// guarded by Group.mu.
type leaderState struct {
	term    uint64
	tracker *Tracker

	// confirming holds the lease requests that will be granted if a leadership
	// check in flight succeeds, oldest first. Requests that arrived after the
	// latest check started are queued in the waiting field.
	confirming, waiting []*leaseRequest

	proposedAt      time.Duration // time of the latest proposal, or 0 if there is none
	proposedSerial  uint64        // serial number of the latest proposal
	configuredAt    time.Duration // time of the latest voter change request
	broadcastSerial uint64        // serial number of the latest state broadcast
	confirmStart    time.Duration // when the latest leadership check began
}

// A leaseRequest is a lease request that is waiting for a quorum to confirm
// this member's leadership.
type leaseRequest struct {
	*protocol.LeaseRequest
	received time.Duration
	done     chan time.Duration // receives the duration of the lease, or 0 if it is denied; buffered
	token    uint64             // identifies the first leadership check after the request
}

func newLeaderState(term uint64, now time.Duration) *leaderState {
	return &leaderState{term: term, tracker: NewTracker(now)}
}

// stepDown denies all outstanding lease requests when this member loses
// leadership.
func (l *leaderState) stepDown() {
	for _, r := range slices.Concat(l.confirming, l.waiting) {
		r.done <- 0
	}
	l.confirming, l.waiting = nil, nil
}

// startConfirm starts one leadership check for all waiting lease requests, unless a
// check that began within the last tick is in flight. On a distant network, waiting
// for that check to finish would let leases lapse. It reports whether it started a check.
func (l *leaderState) startConfirm(g *Group) bool {
	now := g.Clock.Elapsed()
	if len(l.waiting) == 0 || len(l.confirming) > 0 && now-l.confirmStart < g.tickInterval() {
		return false
	}
	g.confirmToken++
	for _, r := range l.waiting {
		r.token = g.confirmToken
	}
	l.confirming, l.waiting, l.confirmStart = append(l.confirming, l.waiting...), nil, now
	g.replica.Confirm(g.confirmToken)
	return true
}

// grantConfirmed grants the leases that were requested before one of the leadership
// checks with the given tokens began. It reports whether it started another check.
func (l *leaderState) grantConfirmed(g *Group, tokens []uint64) bool {
	for len(tokens) > 0 && len(l.confirming) > 0 && l.confirming[0].token <= slices.Max(tokens) {
		r := l.confirming[0]
		r.done <- l.tracker.Grant(g.committed, r.Member.Incarnation, r.received)
		l.confirming = l.confirming[1:]
	}
	return l.startConfirm(g)
}

// propose performs the leader's periodic work. It proposes the next group state,
// or else adjusts the Raft configuration to the committed state.
func (l *leaderState) propose(g *Group) {
	now, interval := g.Clock.Elapsed(), reproposeTicks*g.tickInterval()
	for id := range g.deaths {
		l.tracker.RecordDeath(id)
	}
	s := g.replica.Status()
	next := l.tracker.Next(g.committed, s, now)
	if next != nil && (next.Serial != l.proposedSerial || now-l.proposedAt >= interval) {
		l.proposedSerial, l.proposedAt = next.Serial, now
		if g.replica.Propose(next.Append(nil)) != nil {
			l.proposedSerial = 0 // The proposal is retried on the next tick.
		}
	}
	// Do not reconfigure while a state is in flight. It may withdraw the voters that
	// the configuration would add.
	if l.proposedSerial <= g.committed.Serial && !s.Changing && now-l.configuredAt >= interval {
		l.reconfigureVoters(g, s, now)
	}
	g.processOutput()
}

// reconfigureVoters moves the configuration one step toward the voters of the
// committed state. New voters are first added as learners and promoted once they
// have caught up. A leader that should no longer vote transfers leadership before
// it is removed.
func (l *leaderState) reconfigureVoters(g *Group, s Status, now time.Duration) {
	want := targetVoters(g.committed.Voters)
	missing := slices.DeleteFunc(slices.Clone(want), func(id uint64) bool { return slices.Contains(s.Voters, id) })
	var err error
	switch anyMissingFrom := func(of []uint64) bool {
		return slices.ContainsFunc(missing, func(id uint64) bool { return !slices.Contains(of, id) })
	}; {
	case slices.Equal(want, s.Voters) && len(s.Learners) == 0:
		return
	case anyMissingFrom(s.Learners):
		err = g.replica.Configure(s.Voters, missing)
	case anyMissingFrom(s.Current):
		return // wait for the learners to catch up
	case slices.Contains(want, g.Incarnation):
		err = g.replica.Configure(want, nil)
	case len(missing) > 0:
		err = g.replica.Configure(append(want, g.Incarnation), nil)
	default:
		i := slices.IndexFunc(want, func(id uint64) bool { return l.tracker.renewedWithin(id, g.leaseTime()/2, now) })
		if i >= 0 {
			g.replica.Transfer(want[i])
		}
	}
	if err == nil {
		l.configuredAt = now
	}
}

// broadcast sends a newly committed group state to the members of all epochs
// that are not closed. Each member replies with the epoch that it has adopted.
func (l *leaderState) broadcast(g *Group) {
	if g.committed.Serial == l.broadcastSerial {
		return
	}
	l.broadcastSerial = g.committed.Serial
	l.tracker.RecordAdoption(g.Incarnation, g.committed.Current().Number)
	body := g.committed.Append(nil)
	notified := []uint64{g.Incarnation}
	for _, e := range slices.Backward(g.committed.Epochs) {
		for _, m := range e.Members {
			if e.Closed || slices.Contains(notified, m.Incarnation) {
				continue
			}
			notified = append(notified, m.Incarnation)
			g.Go(func(ctx context.Context) {
				reply, err := g.call(ctx, m.Member, protocol.OpEpoch, body)
				if err != nil || reply.Code != protocol.ReplyOK {
					return // The member will receive the state with its next lease renewal.
				}
				if number, err := protocol.ReadDigest(reply.Body); err == nil {
					g.withLock(func() {
						if g.leaderState == l && l.tracker.RecordAdoption(m.Incarnation, number) {
							l.propose(g) // The adoption may allow an epoch to be closed.
						}
					})
				}
			})
		}
	}
}
