package lease

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A Subscription is the holder's record of the lease that covers its copies
// from one grantor. Each copy points to its Subscription, and an ended
// Subscription is never revived, so one atomic store drops all these copies. A
// Subscription is safe for concurrent use.
type Subscription struct {
	// until is the end of the lease on the node's monotonic clock, or ended. It
	// is written under Holder.mu.
	until    atomic.Int64
	renewing atomic.Bool // whether a renewal is in flight

	Grantor ring.Member
	Number  uint64 // assigned by the grantor, in increasing order
}

// ended is the value of Subscription.until after the subscription has ended.
const ended = -1

// renewBefore is the remaining length of a lease at which a read starts a
// renewal.
const renewBefore = Duration / 2

// Remaining returns how much longer the copies may be served. The result is
// zero or negative if the lease has run out or the subscription has ended.
func (s *Subscription) Remaining(now time.Duration) time.Duration {
	return time.Duration(s.until.Load()) - now
}

// Ended reports whether the copies can never be served again.
func (s *Subscription) Ended() bool { return s.until.Load() == ended }

// StartRenewal reports whether the caller, which is reading a copy, must renew
// the lease and then call [Subscription.EndRenewal]. Only reads start renewals,
// so an idle holder sends none. remaining is the result of Remaining.
func (s *Subscription) StartRenewal(remaining time.Duration) bool {
	return remaining < renewBefore && !s.renewing.Load() && !s.renewing.Swap(true)
}

// EndRenewal allows the next renewal to start.
func (s *Subscription) EndRenewal() { s.renewing.Store(false) }

// A Holder is the holder's side of the protocol. It decides when this node may
// request a lease, and tracks the node's subscriptions. It is safe for
// concurrent use.
type Holder struct {
	agreement *Agreement

	mu            sync.Mutex
	subscriptions map[uint64]*Subscription // by the grantor's incarnation
	stopped       bool
}

// NewHolder returns a Holder without subscriptions. On a change of view, the
// caller must call Agreement.SetView before Holder.SetView, so that Accept
// rejects a grant that arrives between the two calls.
func NewHolder(agreement *Agreement) *Holder {
	return &Holder{agreement: agreement, subscriptions: make(map[uint64]*Subscription)}
}

// A Request records the conditions under which this node requested a lease. The
// zero Request means that no lease was requested.
type Request struct {
	round   *Round
	grantor uint64
	sent    time.Duration // a time before the request was sent
}

// IsZero reports whether r is the zero Request.
func (r Request) IsZero() bool { return r.round == nil }

// Request prepares a lease request to a grantor, which must be the primary of
// the key in view v. It returns the zero Request unless v is the current view
// and all members have confirmed it (rule 6). Every member that can execute a
// write then knows this node and the grantor.
func (h *Holder) Request(v *cluster.View, grantor uint64, now time.Duration) Request {
	r := h.agreement.Round()
	if r.View != v || len(r.Unconfirmed()) > 0 || !isActive(v, h.agreement.self) {
		return Request{}
	}
	return Request{round: r, grantor: grantor, sent: now}
}

// Accept handles the grant in the reply to req. It returns the subscription to
// which the copy belongs, or nil if the copy must not be kept (rule 1).
func (h *Holder) Accept(req Request, g protocol.Grant) *Subscription {
	if g.Subscription == 0 {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.stopped || req.round != h.agreement.Round() {
		return nil
	}
	s := h.subscriptions[req.grantor]
	switch {
	case s != nil && s.Number > g.Subscription:
		return nil
	case s == nil || s.Number < g.Subscription:
		// A new number means that the grantor has ended the old subscription,
		// and may have given up on invalidating its copies.
		h.endLocked(s)
		grantor, _ := req.round.View.Find(req.grantor)
		s = &Subscription{Grantor: grantor.Member, Number: g.Subscription}
		h.subscriptions[req.grantor] = s
	}
	s.extend(req.sent, g)
	return s
}

// Renewed handles the reply to a renewal of s. sent is a time before the
// request was sent.
func (h *Holder) Renewed(s *Subscription, sent time.Duration, g protocol.Grant) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case s.Ended():
	case g.Subscription == s.Number:
		s.extend(sent, g)
	default:
		h.endLocked(s)
	}
}

// extend applies a grant. The lease counts from before the request was sent, so
// a delayed reply cannot make it outlast the grantor's wait (rule 4).
func (s *Subscription) extend(sent time.Duration, g protocol.Grant) {
	if until := int64(sent + min(g.Duration, Duration)); until > s.until.Load() {
		s.until.Store(until)
	}
}

// endLocked ends a subscription. s may be nil.
func (h *Holder) endLocked(s *Subscription) {
	if s != nil {
		s.until.Store(ended)
		delete(h.subscriptions, s.Grantor.Incarnation)
	}
}

// SetView ends the subscriptions that a new view affects (rule 5).
func (h *Holder) SetView(c *ViewChange) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for grantor, s := range h.subscriptions {
		if c.ends(grantor, h.agreement.self) {
			h.endLocked(s)
		}
	}
}

// EndSubscriptions ends all subscriptions, because this node may have missed
// invalidations (rule 5).
func (h *Holder) EndSubscriptions() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range h.subscriptions {
		h.endLocked(s)
	}
}

// Stop ends all subscriptions and rejects all later grants.
func (h *Holder) Stop() {
	h.mu.Lock()
	h.stopped = true
	h.mu.Unlock()
	h.EndSubscriptions()
}
