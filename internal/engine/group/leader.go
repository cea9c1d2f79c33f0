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

	reproposeInterval = 5 * tickInterval // how soon what was proposed and not agreed on is proposed again
	probeInterval     = time.Second      // how often members that are not in the group are asked for another one
)

// A lead is what this member does while it leads. All of it is guarded by Group.mu.
type leaderState struct {
	term    uint64
	tracker *Tracker

	confirming, waiting []*leaseRequest // for leases: those that are being confirmed, and those that came later

	proposedAt      time.Duration // when something was last proposed; 0: nothing is under way
	proposedSerial  uint64        // of that
	configuredAt    time.Duration // the same for voters
	probedAt        time.Duration
	broadcastSerial uint64 // the last of what was agreed on that the members were told
}

// A request is one for a lease that waits until it is confirmed that this member leads.
type leaseRequest struct {
	*protocol.LeaseRequest
	received time.Duration
	done     chan bool // whether this member leads; has room for one
}

func newLeaderState(term uint64, now time.Duration) *leaderState {
	return &leaderState{term: term, tracker: NewTracker(now), probedAt: now}
}

// resign answers all that wait: this member leads no more.
func (l *leaderState) stepDown() {
	for _, r := range slices.Concat(l.confirming, l.waiting) {
		r.done <- false
	}
	l.confirming, l.waiting = nil, nil
}

// confirm asks the voters whether this member leads still, for all requests at a time. It reports
// whether it did.
func (l *leaderState) startConfirm(g *Group) bool {
	if len(l.confirming) > 0 || len(l.waiting) == 0 {
		return false
	}
	l.confirming, l.waiting = l.waiting, nil
	g.confirmToken++
	g.replica.Confirm(g.confirmToken)
	return true
}

// confirmed grants the leases that wait for a token. It reports whether it asks for more.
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

// steer proposes what the group should agree on next.
func (l *leaderState) propose(g *Group) {
	now := g.Clock.Elapsed()
	s := g.replica.Status()
	if next := l.tracker.Next(g.committed, s.Voters, now); next != nil && (next.Serial != l.proposedSerial || now-l.proposedAt >= reproposeInterval) {
		l.proposedSerial, l.proposedAt = next.Serial, now
		_ = g.replica.Propose(next.Append(nil)) // else in the next tick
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

// arrange has other members vote, one step at a time: they follow the log first, then vote, and the one
// that leads and shall vote no more has another lead before.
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
		return // it takes a moment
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

// spread tells all members what was agreed on, if they were not told yet. Each says by which epoch it goes
// then.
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
					return // it hears of it with its next lease
				}
				if number, err := protocol.ReadDigest(reply.Body); err == nil {
					g.withLock(func() {
						if g.leaderState == l && l.tracker.RecordAdoption(m.Incarnation, number) {
							l.propose(g) // an epoch may be closed now
						}
					})
				}
			})
		}
	}
}

// probe asks members that are not in the group whether they know another one.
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
