package linear

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// A primary remembers an operation for operationTTL. If a duplicate request
// were delayed for longer than that, it would execute the operation a second
// time, or execute an operation that had been aborted. The primary therefore
// rejects requests that are too old.
//
// The age is measured on the primary's monotonic clock, so clock skew does not
// matter. The sender stamps each request with a conservative estimate of the
// time on that clock. If the estimate is so low that the request appears too
// old, the primary replies with its current time, and a sender that is still
// waiting retries immediately.
//
// A primary that is short of memory forgets operations sooner; see [history].
// It then also rejects the requests that were sent before the newest forgotten
// operation of the shard, and fails the retries of operations that began before
// it.

// maxRequestAge is the age at which a primary rejects a write request. It is
// shorter than operationTTL to allow for the time a sender spends retrying.
const maxRequestAge = 9 * time.Second

var errRequestExpired = errors.New("write request expired before it reached the primary")

// A clockReading pairs a reading of a primary's clock with the local time at
// which that reading was received.
type clockReading struct{ remote, local time.Duration }

// servePeerWrite serves a write request from a peer, unless the request is too old.
//
// A large request can expire in transit, and sending it again would take just as
// long. The primary therefore keeps its value for a moment, and treats a poll from
// the sender as a new request with that value.
func (l *Caches) servePeerWrite(ctx context.Context, q *protocol.LinearWrite) protocol.Response {
	if q.Poll {
		if value, ok := l.expiredValues.LoadAndDelete(q.OpID); ok {
			q.Poll, q.Value = false, value.([]byte)
		}
	}
	a := protocol.Response{Kind: protocol.ResponseExpired, Clock: l.Clock.Elapsed()}
	if a.Clock-q.Sent <= maxRequestAge {
		a = l.serveWrite(ctx, q)
	}
	if op := q.OpID; a.Kind == protocol.ResponseExpired && len(q.Value) > mux.MaxUnpacedBody {
		l.expiredValues.Store(op, q.Value)
		time.AfterFunc(l.Timeouts.Attempt, func() { l.expiredValues.Delete(op) })
	}
	return a
}

// maxDrift returns how far two members' measurements of a duration may differ.
// Each clock may drift by 2%.
func maxDrift(d time.Duration) time.Duration { return d / 20 }

// A requestAge records when an operation was first sent.
type requestAge struct {
	sent bool // whether a request may have been executed
	at   time.Duration
}

// sendWrite sends a write to a primary, which may be this member. If the primary
// rejects the request as expired, sendWrite updates its estimate of the
// primary's clock and retries once.
func (l *Caches) sendWrite(
	ctx context.Context, p *placement, to ring.Member, q *protocol.LinearWrite, first *requestAge,
) (a protocol.Response, err error) {
	original := q
	for range 2 {
		now := l.Clock.Elapsed()
		if q.Expiry != 0 {
			if q.TTL = max(q.Expiry-now, 0); q.TTL == 0 {
				q.Flags, q.Value = protocol.FlagTombstone, nil
			}
		}
		q.Sent, q.Age = 0, 0
		if first.sent {
			q.Age = max(now-first.at+maxDrift(now-first.at), 1)
		} else {
			*first = requestAge{true, now}
		}
		if to.Incarnation == l.Incarnation {
			// Pass a copy of the request, because the attempt may outlive this
			// call.
			q.Sent = now
			a = l.serveWrite(ctx, new(*q))
		} else {
			if known, ok := p.clocks.Load(to.Incarnation); ok {
				reading := known.(clockReading)
				since := now - reading.local
				q.Sent = reading.remote + since - maxDrift(max(since, -since))
			}
			a, err = l.callForResponse(ctx, to, protocol.OpLinearWrite, q.Append(nil))
		}
		if err == nil && a.Kind == protocol.ResponseAbsent && q != original {
			break // The primary has already dropped the value.
		}
		if err != nil || a.Kind != protocol.ResponseExpired {
			return a, err
		}
		first.sent = q.Age != 0 // A rejected first request was not executed.
		p.clocks.Store(to.Incarnation, clockReading{a.Clock, l.Clock.Elapsed()})
		if to.Incarnation != l.Incarnation && len(q.Value) > mux.MaxUnpacedBody {
			q = pollFor(q)
		}
	}
	return protocol.Response{}, errRequestExpired
}

// pollFor returns a request that asks for the outcome of q, without its value.
func pollFor(q *protocol.LinearWrite) *protocol.LinearWrite {
	poll := *q
	poll.Poll, poll.Value = true, nil
	return &poll
}
