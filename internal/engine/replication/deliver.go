package replication

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	// Patience is how long the first attempt of a request may take before it needs
	// timers and a context of its own; see [peer.Pool.Try].
	Patience = 20 * time.Millisecond
	// deliveryPause is the delay between two attempts.
	deliveryPause = 20 * time.Millisecond
)

// A Replicator brings what was stamped or loaded on this node to all members that hold it.
type Replicator struct {
	local   *local.Member
	store   *store.Store
	peers   *peer.Pool
	shards  *repair.Shards
	fills   fills
	partial atomic.Int64 // writes of which an owner did not confirm its copy in time
}

// New returns a replicator that has nothing to bring.
func New(member *local.Member, held *store.Store, peers *peer.Pool, shards *repair.Shards) *Replicator {
	r := &Replicator{local: member, store: held, peers: peers, shards: shards}
	r.fills.r = r
	return r
}

// PartialCount returns of how many writes an owner did not confirm its copy in time.
func (r *Replicator) PartialCount() int64 { return r.partial.Load() }

// An Item is a write that this node has stamped, or an entry to be copied.
type Item struct {
	Space  *store.Namespace
	Key    string
	Op     uint64 // 0: not a write
	Number uint64 // which of its stamper's writes and fills of the shard it is; 0: not known
	Entry  protocol.Entry

	Borrowed bool // the value may change when the write's caller has returned; any other never does
}

// Spread replicates entries to the other owners in the current and target tables.
// It waits until each owner has confirmed, refused a connection or left the view.
// If ctx ends first, replication continues in the background.
func (r *Replicator) Spread(ctx context.Context, items []Item) *Outcome {
	outcome, sent := new(Outcome), make(sentTo)
	for {
		r.shards.Reunited(ctx) // this process may have been stopped, and be in no table
		// The tables are read again before the end: an owner that appeared while the others were
		// being told has not got it from any member.
		deliveries := r.deliveriesFor(items, sent)
		if len(deliveries) == 0 {
			return outcome
		}
		sent.noteAll(deliveries)
		r.deliver(ctx, deliveries, outcome)
		if ctx.Err() != nil {
			r.partial.Add(int64(len(outcome.missing)))
			return outcome
		}
	}
}

// PassOn brings entries that came from a member to the members that hold them by this node's
// tables. What becomes of that does not matter.
func (r *Replicator) PassOn(ctx context.Context, items []Item, from uint64) {
	sent := make(sentTo)
	for i := range items {
		sent.note(from, i, true)
	}
	r.deliver(ctx, r.deliveriesFor(items, sent), new(Outcome))
}

// A sentTo notes which items a member was sent: true if to keep them, false if as a former owner of their shards.
type sentTo map[sentItem]bool

type sentItem struct {
	to   uint64 // incarnation
	item int
}

func (s sentTo) note(incarnation uint64, item int, kept bool) { s[sentItem{incarnation, item}] = kept }

func (s sentTo) noteAll(deliveries []*delivery) {
	for _, d := range deliveries {
		for _, i := range d.items {
			s.note(d.to.Incarnation, i, !d.to.Former)
		}
	}
}

// lacks reports whether a taker is still to be sent an item.
func (s sentTo) lacks(t cluster.Taker, item int) bool {
	kept, sent := s[sentItem{t.Incarnation, item}]
	return !sent || !kept && !t.Former
}

// A delivery is what one member gets of some entries.
type delivery struct {
	to    cluster.Taker
	op    uint8
	of    []Item // the entries, while the body has values of them
	items []int  // which of the entries
	about []int  // the shards of those, if they are large
	body  []byte
	tail  []byte // of the body: the last value, where it lies
	large bool   // the body as it was at first
	stamp uint64 // the greatest of theirs

	left  atomic.Bool        // no caller waits: there is no further attempt
	grace time.Duration      // how long attempts go on then, set by start
	quiet bool               // it has made no progress for a while
	end   context.CancelFunc // ends the attempts, set by start
	done  chan struct{}      // set by start

	first peer.Answer // the remainder of an attempt that was made inline, or nil

	above []Outranked // constant after done, like err: which of items it holds something later of
	err   error       // nil: confirmed; or it is known not to be there
}

func (d *delivery) request() mux.Request { return mux.Request{Op: d.op, Body: d.body, Tail: d.tail} }

// deliveriesFor lists what has to be sent beyond what was sent, and to which members. sent may be nil.
func (r *Replicator) deliveriesFor(items []Item, sent sentTo) []*delivery {
	v, now := r.local.View.Load(), r.local.Clock.Now()
	groups := cluster.Groups[cluster.Taker, int]{MaxItems: protocol.MaxBatchItems, MaxSize: protocol.MaxBatchBytes}
	var room [4]cluster.Taker
	for i := range items {
		for _, to := range r.otherTakers(room[:], v, &items[i], now) {
			if sent.lacks(to, i) {
				groups.Add(to, i, items[i].size())
			}
		}
	}
	deliveries := make([]*delivery, len(groups.All))
	for k, g := range groups.All {
		deliveries[k] = r.newDelivery(v, g.To, items, g.Items)
	}
	return deliveries
}

// otherTakers lists the other members that get an item, in room if that is enough.
func (r *Replicator) otherTakers(room []cluster.Taker, v *cluster.View, it *Item, now time.Time) []cluster.Taker {
	if v.Alone(r.local.Incarnation) {
		return nil
	}
	takers := v.AppendTakers(room[:0], ring.ShardOf(it.Space.Keyspace, it.Key), now)
	return slices.DeleteFunc(takers, func(t cluster.Taker) bool { return t.Incarnation == r.local.Incarnation })
}

// newDelivery returns the delivery of some of the items to a member.
func (r *Replicator) newDelivery(v *cluster.View, to cluster.Taker, items []Item, some []int) *delivery {
	d := &delivery{to: to, op: protocol.OpApply, of: items, items: some}
	r.encodeApply(d, v.Takes(to.Incarnation))
	d.large = peer.TravelsAsBulk(len(d.body) + len(d.tail))
	for _, i := range some {
		d.stamp = max(d.stamp, items[i].Entry.Order.Latest())
		if d.large {
			d.about = append(d.about, ring.ShardOf(items[i].Space.Keyspace, items[i].Key))
		}
	}
	return d
}

// size is about how much of a body the entry takes.
func (it *Item) size() int { return 96 + len(it.Space.Name) + len(it.Key) + len(it.Entry.Value) }

// deliver runs deliveries and notes what came of them in outcome.
func (r *Replicator) deliver(ctx context.Context, deliveries []*delivery, outcome *Outcome) {
	for i, d := range deliveries {
		if i == len(deliveries)-1 && r.tryInline(ctx, d) {
			deliveries = deliveries[:i]
			break
		}
		r.start(d)
		defer d.leave()
	}
	if len(deliveries) == 0 {
		return
	}
	patience := time.NewTimer(r.local.Times.Silence)
	defer patience.Stop()
	for _, d := range deliveries {
		if !r.await(ctx, d, patience, func() time.Duration { return r.lookQuiet(deliveries) }) {
			continue
		}
		select {
		case <-d.done:
			for _, a := range d.above {
				if a.fault == nil {
					outcome.outrank(d.items[a.item], a)
					continue
				}
				outcome.cause = a.fault
				if !d.to.Former && d.err == nil {
					outcome.miss(d.items[a.item], d.to.Member)
				}
			}
			if d.err == nil {
				continue
			}
			outcome.cause = d.err
			if errors.Is(d.err, protocol.ErrClock) {
				outcome.refuse(d.items)
			}
		default:
			outcome.cause = ctx.Err()
		}
		if d.to.Former {
			continue
		}
		for _, i := range d.items {
			outcome.miss(i, d.to.Member)
		}
	}
}

// tryInline makes the first attempt of a small delivery on the calling goroutine,
// which is cheaper than starting one. It waits for at most Patience, and reports
// whether the owner has applied all entries. If not, runDelivery takes over.
func (r *Replicator) tryInline(ctx context.Context, d *delivery) (applied bool) {
	if d.large {
		return false
	}
	reply, rest := r.peers.Try(ctx, d.to.Member, d.request(), Patience)
	if d.first = rest; rest != nil {
		return false
	}
	if refused, err := protocol.ReadRefused(reply.Body, len(d.items)); reply.Code == protocol.ReplyOK && err == nil && len(refused) == 0 {
		return true
	}
	d.first = peer.Given(reply, nil)
	return false
}

// await waits for a delivery. It returns false when the caller need not wait for it, because the
// delivery takes long and goes to a former owner, which finds out that its time is over. look is
// called when patience ends, and returns how long the next patience lasts.
func (r *Replicator) await(ctx context.Context, d *delivery, patience *time.Timer, look func() time.Duration) bool {
	for {
		select {
		case <-d.done:
			return true
		default:
		}
		if d.quiet && d.to.Former {
			return false
		}
		select {
		case <-d.done:
			return true
		case <-ctx.Done():
			return true
		case <-patience.C:
			patience.Reset(look())
		}
	}
}

// lookQuiet marks the deliveries that have made no progress for a while, and returns
// when others may be so.
func (r *Replicator) lookQuiet(deliveries []*delivery) (again time.Duration) {
	again = time.Hour
	for _, d := range deliveries {
		select {
		case <-d.done:
			continue
		default:
		}
		if d.quiet {
			continue
		}
		if rest := r.peers.QuietLeft(d.to.Incarnation, d.large, r.local.Times.Silence)(); rest > 0 {
			again = min(again, rest)
			continue
		}
		d.quiet = true
	}
	return again
}

// start begins to bring a delivery to its owner.
func (r *Replicator) start(d *delivery) {
	ctx, end := context.WithCancel(r.local.Life)
	d.end, d.grace, d.done = end, r.local.Times.Delivery, make(chan struct{})
	if !r.local.Go(func(context.Context) { r.runDelivery(ctx, d) }) {
		d.err = protocol.ErrClosed
		close(d.done)
	}
}

// leave ends the attempts soon, when no caller waits for them any more: so that a silent owner
// does not make its peers gather what it has not confirmed. The owner gets what it missed when
// the two of them compare.
func (d *delivery) leave() {
	select {
	case <-d.done:
		d.end()
	default:
		time.AfterFunc(d.grace, func() { d.left.Store(true) })
	}
}

// runDelivery tries until the owner has confirmed or refused, or is known to be gone. A stamp
// that is just too far ahead for the owner's clock is brought again when a moment has gone by:
// clocks that are right differ a little, and what this node believes the owner will, too. An
// owner with a wrong clock is soon out of the tables, and is not waited for then.
func (r *Replicator) runDelivery(life context.Context, d *delivery) {
	defer close(d.done)
	defer func() {
		if d.first != nil { // withdraws the request
			ctx, cancel := context.WithCancel(life)
			cancel()
			_, _ = d.first(ctx, nil)
		}
	}()
	for began := r.local.Clock.Elapsed(); life.Err() == nil && !d.left.Load(); {
		if m, living := r.local.View.Load().Find(d.to.Incarnation); !living || m.Outside {
			d.err = nil
			return // the table without it is what counts now
		}
		reply, err := r.bring(life, d)
		switch {
		case err == nil && reply.Code == protocol.ReplyOK:
			d.above, d.err = r.readApplied(life, reply.Body, d)
			return
		case peer.IsGone(err):
			return
		case err == nil:
			d.err = peer.ReplyFailure(reply)
			outside := !r.local.Skew.Off() && r.local.Clock.Elapsed()-began < r.local.Times.Timeout // it may soon be
			if !errors.Is(d.err, protocol.ErrClock) || !outside && !r.local.MayBelieve(d.stamp, reply.Fields.Clock, began) {
				return
			}
		case peer.IsTooLarge(err) && d.of != nil:
			// It keeps less than this node knows.
			r.encodeApply(d, 0)
			d.of = nil
			continue
		case peer.IsFinal(err):
			d.err = peer.FinalError(d.to.Member, err)
			return
		}
		task.Sleep(life, deliveryPause)
	}
	d.err = protocol.ErrClosed
}

// bring makes one attempt at a delivery.
func (r *Replicator) bring(ctx context.Context, d *delivery) (mux.Reply, error) {
	r.shards.Underway.Add(d.to.Incarnation, d.about, 1)
	defer r.shards.Underway.Add(d.to.Incarnation, d.about, -1)
	if first := d.first; first != nil {
		d.first = nil
		return r.peers.Within(ctx, r.local.Times.Delivery, d.to.Incarnation, false, first)
	}
	return r.peers.CallWithin(ctx, r.local.Times.Delivery, d.to.Member, d.request())
}

// encodeApply makes the body of a delivery of entries, without those values of which there are more bytes than most.
func (r *Replicator) encodeApply(d *delivery, most int) {
	size, last := 16, &d.of[d.items[len(d.items)-1]]
	for _, i := range d.items {
		size += d.of[i].size()
	}
	if !last.Borrowed {
		size -= len(last.Entry.Value)
	}
	t := protocol.NewEntryCodec(&r.local.Skew, 0)
	b := protocol.AppendApply(wire.Room(size), d.to.Former, len(d.items))
	var value []byte // whose head is the end of b
	for _, i := range d.items {
		it := &d.of[i]
		sent := protocol.Item{Cache: it.Space.Name, Key: it.Key, Op: it.Op, Number: it.Number, Entry: protocol.Omitted(it.Entry, most)}
		b, value = t.AppendItemHead(append(b, value...), &sent), sent.Entry.Value
	}
	if last.Borrowed {
		b, value = append(b, value...), nil
	}
	d.body, d.tail = b, value
}

// readApplied reads the reply to OpApply and moves the clock past what the
// other owner holds.
func (r *Replicator) readApplied(ctx context.Context, body []byte, d *delivery) (above []Outranked, err error) {
	refused, err := protocol.ReadRefused(body, len(d.items))
	for _, f := range refused {
		a := Outranked{item: f.Item, at: d.to.Member, By: f.By, Entry: f.Above >= protocol.AboveEntry, Had: f.Above == protocol.AboveAfterIt}
		if !r.local.AcceptSoon(ctx, a.By.Latest()) {
			a.fault = r.local.ClockFault(r.local.StamperOf(a.By), a.By.Latest())
		}
		above = append(above, a)
	}
	return above, err
}

// Replicate sends loaded values to the other owners. Normally that happens in the
// background. If another member has become the primary during the load, Replicate
// waits briefly: the callers turn to that member next, and it would load again.
func (r *Replicator) Replicate(ns *store.Namespace, fills []load.Fill) {
	var urgent []Item
	v := r.local.View.Load()
	for _, fill := range fills {
		it := Item{Space: ns, Key: fill.Key, Number: fill.Number, Entry: fill.Entry}
		owners := v.Owners(ring.ShardOf(ns.Keyspace, fill.Key))
		if len(owners) > 0 && owners[0].Incarnation != r.local.Incarnation && r.peers.Healthy(owners[0]) {
			urgent = append(urgent, it)
		} else {
			r.fills.add(it)
		}
	}
	if len(urgent) > 0 {
		ctx, cancel := context.WithTimeout(r.local.Life, r.local.Times.Silence)
		defer cancel()
		r.fills.bring(ctx, urgent)
	}
}

// Drain brings what waits at once. It returns when that has arrived, or ctx ended.
func (r *Replicator) Drain(ctx context.Context) error { return r.fills.drain(ctx) }
