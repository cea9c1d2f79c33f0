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
	InlineTimeout = 20 * time.Millisecond
	// deliveryPause is the delay between two attempts.
	deliveryRetryDelay = 20 * time.Millisecond
)

// A Replicator brings what was stamped or loaded on this node to all members that hold it.
type Replicator struct {
	local   *local.Member
	store   *store.Store
	peers   *peer.Pool
	shards  *repair.Shards
	fills   fillQueue
	partial atomic.Int64 // writes of which an owner did not confirm its copy in time
}

// New returns a replicator that has nothing to bring.
func New(member *local.Member, st *store.Store, peers *peer.Pool, shards *repair.Shards) *Replicator {
	r := &Replicator{local: member, store: st, peers: peers, shards: shards}
	r.fills.r = r
	return r
}

// PartialCount returns of how many writes an owner did not confirm its copy in time.
func (r *Replicator) PartialCount() int64 { return r.partial.Load() }

// An Item is a write that this node has stamped, or an entry to be copied.
type Item struct {
	Namespace *store.Namespace
	Key       string
	OpID      uint64 // 0: not a write
	Seq       uint64 // which of its stamper's writes and fills of the shard it is; 0: not known
	Entry     protocol.Entry

	Borrowed bool // the value may change when the write's caller has returned; any other never does
}

// Spread replicates entries to the other owners in the current and target tables.
// It waits until each owner has confirmed, refused a connection or left the view.
// If ctx ends first, replication continues in the background.
func (r *Replicator) Replicate(ctx context.Context, items []Item) *Outcome {
	outcome, sent := new(Outcome), make(sentSet)
	for {
		r.shards.WaitRejoined(ctx) // this process may have been stopped, and be in no table
		// The tables are read again before the end: an owner that appeared while the others were
		// being told has not got it from any member.
		deliveries := r.deliveriesFor(items, sent)
		if len(deliveries) == 0 {
			return outcome
		}
		sent.addAll(deliveries)
		r.deliver(ctx, deliveries, outcome)
		if ctx.Err() != nil {
			r.partial.Add(int64(len(outcome.missing)))
			return outcome
		}
	}
}

// PassOn brings entries that came from a member to the members that hold them by this node's
// tables. What becomes of that does not matter.
func (r *Replicator) Forward(ctx context.Context, items []Item, from uint64) {
	sent := make(sentSet)
	for i := range items {
		sent.add(from, i, true)
	}
	r.deliver(ctx, r.deliveriesFor(items, sent), new(Outcome))
}

// A sentTo notes which items a member was sent: true if to keep them, false if as a former owner of their shards.
type sentSet map[sentItem]bool

type sentItem struct {
	to   uint64 // incarnation
	item int
}

func (s sentSet) add(incarnation uint64, item int, kept bool) { s[sentItem{incarnation, item}] = kept }

func (s sentSet) addAll(deliveries []*delivery) {
	for _, d := range deliveries {
		for _, i := range d.indexes {
			s.add(d.to.Incarnation, i, !d.to.PreviousOwner)
		}
	}
}

// lacks reports whether a taker is still to be sent an item.
func (s sentSet) needs(t cluster.ReplicationTarget, item int) bool {
	kept, sent := s[sentItem{t.Incarnation, item}]
	return !sent || !kept && !t.PreviousOwner
}

// A delivery is what one member gets of some entries.
type delivery struct {
	to           cluster.ReplicationTarget
	op           uint8
	batch        []Item // the entries, while the body has values of them
	indexes      []int  // which of the entries
	shards       []int  // the shards of those, if they are large
	body         []byte
	tail         []byte // of the body: the last value, where it lies
	large        bool   // the body as it was at first
	maxTimestamp uint64 // the greatest of theirs

	detached atomic.Bool        // no caller waits: there is no further attempt
	grace    time.Duration      // how long attempts go on then, set by start
	stalled  bool               // it has made no progress for a while
	cancel   context.CancelFunc // ends the attempts, set by start
	done     chan struct{}      // set by start

	inFlight peer.Response // the remainder of an attempt that was made inline, or nil

	rejections []Rejection // constant after done, like err: which of items it holds something later of
	err        error       // nil: confirmed; or it is known not to be there
}

func (d *delivery) request() mux.Request { return mux.Request{Op: d.op, Body: d.body, Tail: d.tail} }

// deliveriesFor lists what has to be sent beyond what was sent, and to which members. sent may be nil.
func (r *Replicator) deliveriesFor(items []Item, sent sentSet) []*delivery {
	v, now := r.local.View.Load(), r.local.Clock.Now()
	groups := cluster.Batches[cluster.ReplicationTarget, int]{MaxItems: protocol.MaxBatchItems, MaxSize: protocol.MaxBatchBytes}
	var buf [4]cluster.ReplicationTarget
	for i := range items {
		for _, to := range r.remoteTargets(buf[:], v, &items[i], now) {
			if sent.needs(to, i) {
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
func (r *Replicator) remoteTargets(buf []cluster.ReplicationTarget, v *cluster.View, it *Item, now time.Time) []cluster.ReplicationTarget {
	if v.Alone(r.local.Incarnation) {
		return nil
	}
	targets := v.AppendReplicationTargets(buf[:0], ring.ShardOf(it.Namespace.Keyspace, it.Key), now)
	return slices.DeleteFunc(targets, func(t cluster.ReplicationTarget) bool { return t.Incarnation == r.local.Incarnation })
}

// newDelivery returns the delivery of some of the items to a member.
func (r *Replicator) newDelivery(v *cluster.View, to cluster.ReplicationTarget, items []Item, indexes []int) *delivery {
	d := &delivery{to: to, op: protocol.OpApply, batch: items, indexes: indexes}
	r.encodeApply(d, v.ValueLimit(to.Incarnation))
	d.large = peer.IsBulk(len(d.body) + len(d.tail))
	for _, i := range indexes {
		d.maxTimestamp = max(d.maxTimestamp, items[i].Entry.Order.Latest())
		if d.large {
			d.shards = append(d.shards, ring.ShardOf(items[i].Namespace.Keyspace, items[i].Key))
		}
	}
	return d
}

// size is about how much of a body the entry takes.
func (it *Item) size() int { return 96 + len(it.Namespace.Name) + len(it.Key) + len(it.Entry.Value) }

// deliver runs deliveries and notes what came of them in outcome.
func (r *Replicator) deliver(ctx context.Context, deliveries []*delivery, outcome *Outcome) {
	for i, d := range deliveries {
		if i == len(deliveries)-1 && r.tryInline(ctx, d) {
			deliveries = deliveries[:i]
			break
		}
		r.start(d)
		defer d.detach()
	}
	if len(deliveries) == 0 {
		return
	}
	stallTimer := time.NewTimer(r.local.Timeouts.SilenceTimeout)
	defer stallTimer.Stop()
	for _, d := range deliveries {
		if !r.await(ctx, d, stallTimer, func() time.Duration { return r.markStalled(deliveries) }) {
			continue
		}
		select {
		case <-d.done:
			for _, a := range d.rejections {
				if a.clockErr == nil {
					outcome.addRejection(d.indexes[a.item], a)
					continue
				}
				outcome.cause = a.clockErr
				if !d.to.PreviousOwner && d.err == nil {
					outcome.addMissing(d.indexes[a.item], d.to.Member)
				}
			}
			if d.err == nil {
				continue
			}
			outcome.cause = d.err
			if errors.Is(d.err, protocol.ErrClockSkew) {
				outcome.addClockRejected(d.indexes)
			}
		default:
			outcome.cause = ctx.Err()
		}
		if d.to.PreviousOwner {
			continue
		}
		for _, i := range d.indexes {
			outcome.addMissing(i, d.to.Member)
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
	reply, rest := r.peers.Try(ctx, d.to.Member, d.request(), InlineTimeout)
	if d.inFlight = rest; rest != nil {
		return false
	}
	if refused, err := protocol.ReadRejections(reply.Body, len(d.indexes)); reply.Code == protocol.ReplyOK && err == nil && len(refused) == 0 {
		return true
	}
	d.inFlight = peer.Completed(reply, nil)
	return false
}

// await waits for a delivery. It returns false when the caller need not wait for it, because the
// delivery takes long and goes to a former owner, which finds out that its time is over. look is
// called when patience ends, and returns how long the next patience lasts.
func (r *Replicator) await(ctx context.Context, d *delivery, stallTimer *time.Timer, checkStalled func() time.Duration) bool {
	for {
		select {
		case <-d.done:
			return true
		default:
		}
		if d.stalled && d.to.PreviousOwner {
			return false
		}
		select {
		case <-d.done:
			return true
		case <-ctx.Done():
			return true
		case <-stallTimer.C:
			stallTimer.Reset(checkStalled())
		}
	}
}

// lookQuiet marks the deliveries that have made no progress for a while, and returns
// when others may be so.
func (r *Replicator) markStalled(deliveries []*delivery) (next time.Duration) {
	next = time.Hour
	for _, d := range deliveries {
		select {
		case <-d.done:
			continue
		default:
		}
		if d.stalled {
			continue
		}
		if rest := r.peers.IdleRemaining(d.to.Incarnation, d.large, r.local.Timeouts.SilenceTimeout)(); rest > 0 {
			next = min(next, rest)
			continue
		}
		d.stalled = true
	}
	return next
}

// start begins to bring a delivery to its owner.
func (r *Replicator) start(d *delivery) {
	ctx, end := context.WithCancel(r.local.Ctx)
	d.cancel, d.grace, d.done = end, r.local.Timeouts.Delivery, make(chan struct{})
	if !r.local.Go(func(context.Context) { r.runDelivery(ctx, d) }) {
		d.err = protocol.ErrClosed
		close(d.done)
	}
}

// leave ends the attempts soon, when no caller waits for them any more: so that a silent owner
// does not make its peers gather what it has not confirmed. The owner gets what it missed when
// the two of them compare.
func (d *delivery) detach() {
	select {
	case <-d.done:
		d.cancel()
	default:
		time.AfterFunc(d.grace, func() { d.detached.Store(true) })
	}
}

// runDelivery tries until the owner has confirmed or refused, or is known to be gone. A stamp
// that is just too far ahead for the owner's clock is brought again when a moment has gone by:
// clocks that are right differ a little, and what this node believes the owner will, too. An
// owner with a wrong clock is soon out of the tables, and is not waited for then.
func (r *Replicator) runDelivery(nodeCtx context.Context, d *delivery) {
	defer close(d.done)
	defer func() {
		if d.inFlight != nil { // withdraws the request
			ctx, cancel := context.WithCancel(nodeCtx)
			cancel()
			_, _ = d.inFlight(ctx, nil)
		}
	}()
	for start := r.local.Clock.Elapsed(); nodeCtx.Err() == nil && !d.detached.Load(); {
		if m, alive := r.local.View.Load().Find(d.to.Incarnation); !alive || m.ClockSkewed {
			d.err = nil
			return // the table without it is what counts now
		}
		reply, err := r.sendOnce(nodeCtx, d)
		switch {
		case err == nil && reply.Code == protocol.ReplyOK:
			d.rejections, d.err = r.decodeApplyReply(nodeCtx, reply.Body, d)
			return
		case peer.IsGone(err):
			return
		case err == nil:
			d.err = peer.ReplyError(reply)
			mayBeExcluded := !r.local.Skew.Skewed() && r.local.Clock.Elapsed()-start < r.local.Timeouts.Failure // it may soon be
			if !errors.Is(d.err, protocol.ErrClockSkew) || !mayBeExcluded && !r.local.ShouldRetryTimestamp(d.maxTimestamp, reply.Fields.Clock, start) {
				return
			}
		case peer.IsTooLarge(err) && d.batch != nil:
			// It keeps less than this node knows.
			r.encodeApply(d, 0)
			d.batch = nil
			continue
		case peer.IsPermanent(err):
			d.err = peer.PermanentError(d.to.Member, err)
			return
		}
		task.Sleep(nodeCtx, deliveryRetryDelay)
	}
	d.err = protocol.ErrClosed
}

// bring makes one attempt at a delivery.
func (r *Replicator) sendOnce(ctx context.Context, d *delivery) (mux.Reply, error) {
	r.shards.InFlight.Add(d.to.Incarnation, d.shards, 1)
	defer r.shards.InFlight.Add(d.to.Incarnation, d.shards, -1)
	if first := d.inFlight; first != nil {
		d.inFlight = nil
		return r.peers.AwaitWithIdleTimeout(ctx, r.local.Timeouts.Delivery, d.to.Incarnation, false, first)
	}
	return r.peers.CallWithIdleTimeout(ctx, r.local.Timeouts.Delivery, d.to.Member, d.request())
}

// encodeApply makes the body of a delivery of entries, without those values of which there are more bytes than most.
func (r *Replicator) encodeApply(d *delivery, limit int) {
	size, last := 16, &d.batch[d.indexes[len(d.indexes)-1]]
	for _, i := range d.indexes {
		size += d.batch[i].size()
	}
	if !last.Borrowed {
		size -= len(last.Entry.Value)
	}
	t := protocol.NewEntryCodec(&r.local.Skew, 0)
	b := protocol.AppendApply(wire.AllocUninitialized(size), d.to.PreviousOwner, len(d.indexes))
	var value []byte // whose head is the end of b
	for _, i := range d.indexes {
		it := &d.batch[i]
		sent := protocol.ApplyItem{Cache: it.Namespace.Name, Key: it.Key, OpID: it.OpID, Seq: it.Seq, Entry: protocol.OmitLargeValue(it.Entry, limit)}
		b, value = t.AppendItemHead(append(b, value...), &sent), sent.Entry.Value
	}
	if last.Borrowed {
		b, value = append(b, value...), nil
	}
	d.body, d.tail = b, value
}

// readApplied reads the reply to OpApply and moves the clock past what the
// other owner holds.
func (r *Replicator) decodeApplyReply(ctx context.Context, body []byte, d *delivery) (rejections []Rejection, err error) {
	refused, err := protocol.ReadRejections(body, len(d.indexes))
	for _, f := range refused {
		a := Rejection{item: f.Item, member: d.to.Member, By: f.By, IsEntry: f.Reason >= protocol.RejectedByEntry, AppliedBefore: f.Reason == protocol.RejectedSuperseded}
		if !r.local.AwaitTimestamp(ctx, a.By.Latest()) {
			a.clockErr = r.local.ClockSkewError(r.local.OriginOf(a.By), a.By.Latest())
		}
		rejections = append(rejections, a)
	}
	return rejections, err
}

// Replicate sends loaded values to the other owners. Normally that happens in the
// background. If another member has become the primary during the load, Replicate
// waits briefly: the callers turn to that member next, and it would load again.
func (r *Replicator) ReplicateFills(ns *store.Namespace, fills []load.Fill) {
	var urgent []Item
	v := r.local.View.Load()
	for _, fill := range fills {
		it := Item{Namespace: ns, Key: fill.Key, Seq: fill.Seq, Entry: fill.Entry}
		owners := v.Owners(ring.ShardOf(ns.Keyspace, fill.Key))
		if len(owners) > 0 && owners[0].Incarnation != r.local.Incarnation && r.peers.Healthy(owners[0]) {
			urgent = append(urgent, it)
		} else {
			r.fills.add(it)
		}
	}
	if len(urgent) > 0 {
		ctx, cancel := context.WithTimeout(r.local.Ctx, r.local.Timeouts.SilenceTimeout)
		defer cancel()
		r.fills.sendNow(ctx, urgent)
	}
}

// Drain brings what waits at once. It returns when that has arrived, or ctx ended.
func (r *Replicator) Drain(ctx context.Context) error { return r.fills.drain(ctx) }
