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

	proposeAgain = 5 * tick    // how soon what was proposed and not agreed on is proposed again
	probeEvery   = time.Second // how often members that are not in the group are asked for another one
)

// A lead is what this member does while it leads. All of it is guarded by Group.mu.
type lead struct {
	term   uint64
	ledger *Ledger

	asked, waiting []*request // for leases: those that are being confirmed, and those that came later

	proposed   time.Duration // when something was last proposed; 0: nothing is under way
	serial     uint64        // of that
	configured time.Duration // the same for voters
	probed     time.Duration
	told       uint64 // the last of what was agreed on that the members were told
}

// A request is one for a lease that waits until it is confirmed that this member leads.
type request struct {
	*protocol.Renewal
	came time.Duration
	done chan bool // whether this member leads; has room for one
}

func newLead(term uint64, now time.Duration) *lead {
	return &lead{term: term, ledger: NewLedger(now), probed: now}
}

// resign answers all that wait: this member leads no more.
func (l *lead) resign() {
	for _, r := range slices.Concat(l.asked, l.waiting) {
		r.done <- false
	}
	l.asked, l.waiting = nil, nil
}

// confirm asks the voters whether this member leads still, for all requests at a time. It reports
// whether it did.
func (l *lead) confirm(g *Group) bool {
	if len(l.asked) > 0 || len(l.waiting) == 0 {
		return false
	}
	l.asked, l.waiting = l.waiting, nil
	g.token++
	g.replica.Confirm(g.token)
	return true
}

// confirmed grants the leases that wait for a token. It reports whether it asks for more.
func (l *lead) confirmed(g *Group, tokens []uint64) bool {
	if slices.Contains(tokens, g.token) {
		for _, r := range l.asked {
			l.ledger.Granted(r.Member.Incarnation, r.came)
			r.done <- true
		}
		l.asked = nil
	}
	return l.confirm(g)
}

// steer proposes what the group should agree on next.
func (l *lead) steer(g *Group) {
	now := g.Clock.Elapsed()
	s := g.replica.Status()
	if next := l.ledger.Next(g.agreed, s.Voters, now); next != nil && (next.Serial != l.serial || now-l.proposed >= proposeAgain) {
		l.serial, l.proposed = next.Serial, now
		_ = g.replica.Propose(next.Append(nil)) // else in the next tick
	}
	if !s.Changing && now-l.configured >= proposeAgain {
		l.arrange(g, now)
	}
	g.follow()
	if g.lead == l && now-l.probed >= probeEvery {
		l.probed = now
		l.probe(g)
	}
}

// arrange has other members vote, one step at a time: they follow the log first, then vote, and the one
// that leads and shall vote no more has another lead before.
func (l *lead) arrange(g *Group, now time.Duration) {
	s := g.replica.Status()
	want := l.ledger.Voters(g.agreed, g.Incarnation, s.Voters, now)
	missing := slices.DeleteFunc(slices.Clone(want), func(id uint64) bool { return slices.Contains(s.Voters, id) })
	var err error
	switch lacks := func(of []uint64) bool {
		return slices.ContainsFunc(missing, func(id uint64) bool { return !slices.Contains(of, id) })
	}; {
	case len(want) == 0 || slices.Equal(want, s.Voters) && len(s.Learners) == 0:
		return
	case lacks(s.Learners):
		err = g.replica.Configure(s.Voters, missing)
	case lacks(s.Current):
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
		l.configured = now
	}
}

// spread tells all members what was agreed on, if they were not told yet. Each says by which epoch it goes
// then.
func (l *lead) spread(g *Group) {
	if g.agreed.Serial == l.told {
		return
	}
	l.told = g.agreed.Serial
	l.ledger.Adopted(g.Incarnation, g.agreed.Present().Number)
	body := g.agreed.Append(nil)
	told := []uint64{g.Incarnation}
	for _, e := range slices.Backward(g.agreed.Epochs) {
		for _, m := range e.Members {
			if e.Closed || slices.Contains(told, m.Incarnation) {
				continue
			}
			told = append(told, m.Incarnation)
			g.Go(func(ctx context.Context) {
				reply, err := g.Call(ctx, m.Member, mux.Request{Op: protocol.OpEpoch, Body: body})
				if err != nil || reply.Code != protocol.ReplyOK {
					return // it hears of it with its next lease
				}
				if number, err := protocol.ReadDigest(reply.Body); err == nil {
					g.with(func() {
						if g.lead == l && l.ledger.Adopted(m.Incarnation, number) {
							l.steer(g) // an epoch may be closed now
						}
					})
				}
			})
		}
	}
}

// probe asks members that are not in the group whether they know another one.
func (l *lead) probe(g *Group) {
	q := &protocol.Renewal{Generation: g.generation, Serial: g.agreed.Serial}
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation || g.agreed.Present().Find(m.Incarnation) != nil {
			continue
		}
		g.Go(func(ctx context.Context) {
			if a, err := g.tell(ctx, m.Member, q); err == nil {
				g.with(func() { g.join(a.Generation, a.Lives) })
			}
		})
	}
}
