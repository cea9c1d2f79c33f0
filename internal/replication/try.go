package replication

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
)

// Patience is how long the other owners may take before a goroutine waits for them.
const Patience = 20 * time.Millisecond

// Begun is what [Replicator.Try] leaves to [Replicator.Spread].
type Begun struct {
	sent       sentTo
	deliveries []*delivery // those that are not confirmed
}

func begunWith(deliveries []*delivery) *Begun {
	sent := make(sentTo)
	sent.noteAll(deliveries)
	return &Begun{sent, slices.DeleteFunc(deliveries, func(d *delivery) bool { return d.confirmed })}
}

// Try brings a small write to all other members that hold it, as [Replicator.Spread] does, but no goroutine waits for them.
// done is called once, perhaps before Try returns, by a goroutine that must not wait. It gets nil when all have confirmed the
// write, as they mostly have. Else another goroutine goes on with Spread.
func (r *Replicator) Try(it *Item, done func(begun *Begun)) {
	v := r.local.View.Load()
	deliveries := r.deliveriesFor([]Item{*it}, nil)
	if slices.ContainsFunc(deliveries, func(d *delivery) bool { return !r.peers.IsAtHand(d.to.Incarnation) }) {
		done(begunWith(deliveries)) // so that the others do not get it first
		return
	}
	var left atomic.Int64
	left.Store(int64(len(deliveries)) + 1)
	ended := func() {
		if left.Add(-1) > 0 {
			return
		}
		open := slices.ContainsFunc(deliveries, func(d *delivery) bool { return !d.confirmed })
		// As for Spread: this process may have been stopped, and an owner may have appeared that none has told.
		if !open && !r.shards.IsAway() && r.local.View.Load() == v {
			done(nil)
			return
		}
		done(begunWith(deliveries))
	}
	for _, d := range deliveries {
		if !r.peers.Start(d.to.Member, mux.Request{Op: d.op, Body: d.body}, Patience, func(answer peer.Answer, late bool) {
			defer ended()
			if d.first = answer; !late {
				reply, err := answer(context.Background())
				d.first = func(context.Context) (mux.Reply, error) { return reply, err }
				refused, malformed := protocol.ReadRefused(reply.Body, 1)
				d.confirmed = err == nil && reply.Code == protocol.ReplyOK && malformed == nil && len(refused) == 0
			}
		}) {
			ended()
		}
	}
	ended()
}
