package linear

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A primary remembers an operation for operationTime. A copy of the request that
// is delayed for longer would execute again, or in spite of its abort. The primary
// therefore refuses requests that are too old.
//
// The age is measured on the primary's monotonic clock, so clock skew does not
// matter. The sender puts a lower bound of that clock into each request. If the
// bound is too low, the primary replies with its clock, and a sender that is still
// waiting retries at once.

// maxRequestAge is less than operationTime by the time for which a sender retries.
const maxRequestAge = 9 * time.Second

var errRequestExpired = errors.New("the request took too long to reach the primary")

// A clockReading is a reading of a primary's clock, and the local time of its arrival.
type clockReading struct{ remote, local time.Duration }

// isExpired reports whether a request from a peer is too old to be decided. A large
// value gets the same additional time to travel as in Caches.call.
func (l *Caches) isRequestExpired(q *protocol.LinearWrite) bool {
	return l.Clock.Elapsed()-q.Sent > maxRequestAge+time.Duration(len(q.Value))*time.Microsecond
}

// sendChange sends a Change to a primary in another process.
func (l *Caches) sendChange(ctx context.Context, p *placement, to ring.Member, q *protocol.LinearWrite) (protocol.Response, error) {
	for range 2 {
		q.Sent = 0
		if known, ok := p.clocks.Load(to.Incarnation); ok {
			reading := known.(clockReading)
			since := l.Clock.Elapsed() - reading.local
			q.Sent = reading.remote + since - since/20 // each clock may be off by 2 %
		}
		a, err := l.callForResponse(ctx, to, protocol.OpLinearWrite, q.Append(nil))
		if err != nil || a.Kind != protocol.ResponseExpired {
			return a, err
		}
		p.clocks.Store(to.Incarnation, clockReading{a.Clock, l.Clock.Elapsed()})
	}
	return protocol.Response{}, errRequestExpired
}
