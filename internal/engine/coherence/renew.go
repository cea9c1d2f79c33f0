package coherence

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
)

// MayServe reports whether the lease of a near copy is valid, and starts the renewals
// that are due. now is a reading of the coarse clock that was taken after the read
// began.
func (l *Leases) MayServe(s *lease.Subscription, ns *store.Namespace, now time.Duration) bool {
	latest := now + clock.CoarseResolution
	if s.Remaining(latest) <= 0 {
		// The read goes to the grantor, whose grant renews the lease. Under an unconfirmed
		// table, however, the read cannot request a grant.
		if len(l.Unconfirmed()) > 0 && !s.Ended() && s.StartRenewal(latest) {
			l.startRenewal(s, ns)
		}
		return false
	}
	if l.holder.SummaryDue(now) {
		l.startSummary(ns, now)
	}
	if s.StartRenewal(latest) {
		l.startRenewal(s, ns)
	}
	return true
}

// startRenewal renews a lease on a new goroutine, and counts the renewal for
// the cache whose read caused it.
func (l *Leases) startRenewal(s *lease.Subscription, ns *store.Namespace) {
	ns.Count.LeaseRenewals.Add(1)
	l.local.Go(func(ctx context.Context) {
		defer s.EndRenewal()
		sent := l.local.Clock.Elapsed()
		body := l.call(ctx, s.Grantor, protocol.OpRenewNearLease, protocol.EncodeRenewNearLease(s.Number))
		if grant, ok := readGrant(body); ok {
			l.holder.Renewed(s, sent, grant)
		} else {
			task.Sleep(ctx, retryDelay)
		}
	})
}

// startSummary is like startRenewal for all leases, if this node uses the aggregator.
func (l *Leases) startSummary(ns *store.Namespace, now time.Duration) {
	req, ok := l.holder.StartSummary(now)
	if !ok {
		return
	}
	ns.Count.LeaseRenewals.Add(1)
	l.local.Go(func(ctx context.Context) {
		body := l.call(ctx, req.To, protocol.OpNearLeaseSummary, protocol.EncodeRenewNearLease(req.Version))
		summary, err := protocol.ReadNearLeaseSummary(body)
		if err != nil {
			summary = protocol.NearLeaseSummary{}
		}
		l.holder.Summarized(req, summary)
	})
}

// startPolls polls the grantors in the background, if that is due. The replies serve
// the holders' next requests.
func (l *Leases) startPolls() {
	grantors, excluded := l.aggregator.StartPolls(l.local.View.Load(), l.local.Clock.Elapsed())
	for _, m := range grantors {
		l.local.Go(func(ctx context.Context) {
			grant, _ := readGrant(l.call(ctx, m, protocol.OpPollNearLeases, protocol.EncodePollNearLeases(excluded)))
			l.aggregator.Polled(m.Incarnation, grant)
		})
	}
}

// call sends a request to a member, which may be this node. It returns the body of the
// reply, or nil after a failure.
func (l *Leases) call(ctx context.Context, to ring.Member, op uint8, body []byte) []byte {
	req := mux.Request{Op: op, Body: body}
	if to.Incarnation == l.local.Incarnation {
		return l.ServeRenew(to.Incarnation, &req).Body
	}
	task.GrowStack()
	reply, err := l.peers.Call(ctx, to, req, peer.Wait{Limit: lease.Duration})
	if err != nil || reply.Code != protocol.ReplyOK {
		return nil
	}
	return reply.Body
}

func readGrant(body []byte) (protocol.Grant, bool) {
	r := wire.NewReader(body)
	grant := protocol.ReadGrant(&r)
	if r.End() == nil {
		return grant, true
	}
	return protocol.Grant{}, false
}

// ServeRenew handles OpRenewNearLease, OpNearLeaseSummary and OpPollNearLeases
// from the member with the given incarnation. It does not block.
func (l *Leases) ServeRenew(from uint64, req *mux.Request) mux.Reply {
	l.local.Pauses.CoarseNow() // Detect a pause, which ends all subscriptions.
	if req.Op == protocol.OpPollNearLeases {
		excluded, err := protocol.ReadPollNearLeases(req.Body)
		if err != nil {
			return mux.Reply{Code: protocol.ReplyMalformed}
		}
		return mux.Reply{Body: l.directory.RenewAll(excluded).Append(req.Scratch)}
	}
	switch number, err := protocol.ReadRenewNearLease(req.Body); {
	case err != nil:
		return mux.Reply{Code: protocol.ReplyMalformed}
	case req.Op == protocol.OpNearLeaseSummary:
		l.startPolls()
		return mux.Reply{Body: l.aggregator.Summary(from, number, l.local.Clock.Elapsed()).Append(req.Scratch)}
	default:
		return mux.Reply{Body: l.directory.Renew(from, number).Append(req.Scratch)}
	}
}
