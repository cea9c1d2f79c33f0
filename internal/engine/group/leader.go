package group

import (
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	leaseTime = LeaseTime

	// reproposeInterval is how long the leader waits before it repeats an
	// uncommitted proposal.
	reproposeInterval = 5 * tickInterval
	// probeInterval is how often the leader checks whether members outside the
	// group belong to another group.
	probeInterval = time.Second
)

// leaderState is the state that this member keeps while it is the leader. It is
// guarded by Group.mu.
type leaderState struct {
	term    uint64
	tracker *Tracker

	// confirming holds the lease requests that will be granted if the
	// leadership check in flight succeeds. Requests that arrived after that
	// check started are queued in the waiting field.
	confirming, waiting []*leaseRequest

	proposedAt      time.Duration // time of the latest proposal, or 0 if there is none
	proposedSerial  uint64        // serial number of the latest proposal
	configuredAt    time.Duration // time of the latest voter change request
	probedAt        time.Duration
	broadcastSerial uint64 // serial number of the latest state broadcast
}

// A leaseRequest is a lease request that is waiting for a quorum to confirm
// this member's leadership.
type leaseRequest struct {
	*protocol.LeaseRequest
	received time.Duration
	done     chan bool // receives whether the lease was granted; buffered
}

func newLeaderState(term uint64, now time.Duration) *leaderState {
	return &leaderState{term: term, tracker: NewTracker(now), probedAt: now}
}

// stepDown denies all outstanding lease requests when this member loses
// leadership.
func (l *leaderState) stepDown() {
	for _, r := range slices.Concat(l.confirming, l.waiting) {
		r.done <- false
	}
	l.confirming, l.waiting = nil, nil
}

// startConfirm starts one leadership check for all waiting lease requests,
// unless a check is already in flight. It reports whether it started a check.
func (l *leaderState) startConfirm(g *Group) bool {
	if len(l.confirming) > 0 || len(l.waiting) == 0 {
		return false
	}
	l.confirming, l.waiting = l.waiting, nil
	g.confirmToken++
	g.replica.Confirm(g.confirmToken)
	return true
}

// grantConfirmed grants the requested leases if the leadership check in flight
// has succeeded, that is, if its token is among the given tokens. It reports
// whether it started another check.
func (l *leaderState) grantConfirmed(g *Group, tokens []uint64) bool {
	if slices.Contains(tokens, g.confirmToken) {
		for _, r := range l.confirming {
			l.tracker.RecordGrant(r.Member.Incarnation, r.received)
			r.done <- true
		}
		l.confirming = nil
	}
	return l.startConfirm(g)
}

// propose performs the leader's periodic work. It proposes the next group
// state, adjusts the voters and probes for other groups.
func (l *leaderState) propose(g *Group) {
	now := g.Clock.Elapsed()
	s := g.replica.Status()
	next := l.tracker.Next(g.committed, s.Voters, now)
	if next != nil && (next.Serial != l.proposedSerial || now-l.proposedAt >= reproposeInterval) {
		l.proposedSerial, l.proposedAt = next.Serial, now
		// A failed proposal is retried on a later tick.
		_ = g.replica.Propose(next.Append(nil))
	}
	if !s.Changing && now-l.configuredAt >= reproposeInterval {
		l.reconfigureVoters(g, now)
	}
	g.processOutput()
	if g.leaderState == l && now-l.probedAt >= probeInterval {
		l.probedAt = now
		l.probe(g)
	}
}

// reconfigureVoters moves the configuration one step toward the desired set of
// voters. New voters are first added as learners and promoted once they have
// caught up. A leader that should no longer vote transfers leadership before it
// is removed.
func (l *leaderState) reconfigureVoters(g *Group, now time.Duration) {
	s := g.replica.Status()
	want := l.tracker.Voters(g.committed, g.Incarnation, s.Voters, now)
	missing := slices.DeleteFunc(slices.Clone(want), func(id uint64) bool { return slices.Contains(s.Voters, id) })
	var err error
	switch anyMissingFrom := func(of []uint64) bool {
		return slices.ContainsFunc(missing, func(id uint64) bool { return !slices.Contains(of, id) })
	}; {
	case len(want) == 0 || slices.Equal(want, s.Voters) && len(s.Learners) == 0:
		return
	case anyMissingFrom(s.Learners):
		err = g.replica.Configure(s.Voters, missing)
	case anyMissingFrom(s.Current):
		return // wait for the learners to catch up
	case !slices.Contains(want, g.Incarnation):
		if len(missing) > 0 {
			err = g.replica.Configure(append(slices.Clone(want), g.Incarnation), nil)
		} else {
			g.replica.Transfer(want[0])
		}
	default:
		err = g.replica.Configure(want, nil)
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
				reply, err := g.Call(ctx, m.Member, mux.Request{Op: protocol.OpEpoch, Body: body})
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

// probe queries the members that are in the view but not in the group, in order
// to discover other groups.
func (l *leaderState) probe(g *Group) {
	q := &protocol.LeaseRequest{Generation: g.generation, Serial: g.committed.Serial}
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation || g.committed.Current().Find(m.Incarnation) != nil {
			continue
		}
		g.Go(func(ctx context.Context) {
			if a, err := g.sendRenewal(ctx, m.Member, q); err == nil {
				g.withLock(func() { g.maybeJoin(a.Generation, a.HasLease) })
			}
		})
	}
}
