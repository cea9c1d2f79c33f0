package replication

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/cluster"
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
	t := &trial{r: r, view: r.local.View.Load(), item: [1]Item{*it}, done: done}
	t.deliveries = t.room[:0]
	var room [4]cluster.Taker
	for _, to := range r.otherTakers(room[:], t.view, it, r.local.Clock.Now()) {
		t.deliveries = append(t.deliveries, r.newDelivery(t.view, to, t.item[:], t.first[:]))
	}
	if slices.ContainsFunc(t.deliveries, func(d *delivery) bool { return !r.peers.IsAtHand(d.to.Incarnation) }) {
		done(begunWith(t.deliveries)) // so that the others do not get it first
		return
	}
	t.left.Store(int64(len(t.deliveries)) + 1)
	for _, d := range t.deliveries {
		if !r.peers.Start(d.to.Member, d.request(), Patience, func(reply mux.Reply, rest peer.Answer, err error) {
			defer t.ended()
			if d.first = rest; rest != nil {
				return
			}
			if d.confirmed = err == nil && confirms(&reply); !d.confirmed {
				d.first = peer.Given(reply, err)
			}
		}) {
			t.ended()
		}
	}
	t.ended()
}

// confirms reports whether the reply to OpApply of one item says that it was applied.
func confirms(reply *mux.Reply) bool {
	refused, malformed := protocol.ReadRefused(reply.Body, 1)
	return reply.Code == protocol.ReplyOK && malformed == nil && len(refused) == 0
}

// A trial is a call of Try, in one allocation.
type trial struct {
	r          *Replicator
	view       *cluster.View // by which the takers were chosen
	item       [1]Item
	first      [1]int // the number of the item
	deliveries []*delivery
	room       [2]*delivery
	left       atomic.Int64 // deliveries that are under way, and one while they are started
	done       func(*Begun)
}

// ended counts one of left. After the last it calls done.
func (t *trial) ended() {
	if t.left.Add(-1) > 0 {
		return
	}
	open := slices.ContainsFunc(t.deliveries, func(d *delivery) bool { return !d.confirmed })
	// As for Spread: this process may have been stopped, and an owner may have appeared that none has told.
	if !open && !t.r.shards.IsAway() && t.r.local.View.Load() == t.view {
		t.done(nil)
		return
	}
	t.done(begunWith(t.deliveries))
}
