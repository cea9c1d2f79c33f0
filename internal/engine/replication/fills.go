package replication

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	FillDelay       = 20 * time.Millisecond // loads are sent to the replicas together, after that
	maxPendingFills = 4096
)

// fills gathers what was loaded and sends it to the other owners a moment later, many entries
// together. No caller waits for that, and nothing is sent twice: a copy that gets lost is found
// missing when the owners compare.
type fillQueue struct {
	r *Replicator

	mu             sync.Mutex
	pending        []Item // guarded by mu
	flushScheduled bool   // guarded by mu: a flush is due
}

func (f *fillQueue) add(it Item) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.pending) >= maxPendingFills {
		return
	}
	f.pending = append(f.pending, it)
	if !f.flushScheduled {
		f.flushScheduled = f.r.local.Go(f.flush)
	}
}

func (f *fillQueue) flush(ctx context.Context) {
	if ring.State(f.r.local.State.Load()) != ring.Leaving { // else others own it at once
		task.Sleep(ctx, FillDelay)
	}
	for _, send := range f.take() {
		f.r.local.Go(func(context.Context) { send(ctx) })
	}
}

// drain sends what is waiting, and returns when it has arrived or ctx ended: a load may end while its owner leaves.
func (f *fillQueue) drain(ctx context.Context) error {
	var wg sync.WaitGroup
	for _, send := range f.take() {
		wg.Go(func() { send(ctx) })
	}
	wg.Wait()
	return ctx.Err()
}

// bring brings items to the other owners, and returns when those that are within reach have them or
// ctx ended.
func (f *fillQueue) sendNow(ctx context.Context, items []Item) {
	var wg sync.WaitGroup
	for _, d := range f.r.deliveriesFor(items, nil) {
		if f.r.peers.Healthy(d.to.Member) {
			wg.Go(func() { f.send(ctx, items, d) })
		} else {
			f.r.local.Go(func(nodeCtx context.Context) { f.send(nodeCtx, items, d) })
		}
	}
	wg.Wait()
}

// take returns what is waiting as functions that each bring some of it to an
// owner.
func (f *fillQueue) take() (sends []func(ctx context.Context)) {
	f.mu.Lock()
	items := f.pending
	f.pending, f.flushScheduled = nil, false
	f.mu.Unlock()
	for len(items) > 0 {
		size, i := 0, 0
		for ; i < len(items) && (i == 0 || size < protocol.MaxBatchBytes); i++ {
			size += len(items[i].Key) + len(items[i].Entry.Value)
		}
		batch := items[:i]
		items = items[i:]
		for _, d := range f.r.deliveriesFor(batch, nil) {
			sends = append(sends, func(ctx context.Context) { f.send(ctx, batch, d) })
		}
	}
	return sends
}

// send brings fills to one owner, those that it does not take at first once
// more.
func (f *fillQueue) send(ctx context.Context, items []Item, d *delivery) {
	retry := f.raiseAboveWatermark(items, d, f.deliver(ctx, d))
	if len(retry) == 0 {
		return
	}
	all := make([]int, len(retry))
	for i := range all {
		all[i] = i
	}
	f.deliver(ctx, f.r.newDelivery(f.r.local.View.Load(), d.to, retry, all))
}

// deliver brings fills to one owner, and returns those that it did not take.
func (f *fillQueue) deliver(ctx context.Context, d *delivery) []Rejection {
	reply, err := f.r.sendOnce(ctx, d)
	if err != nil || reply.Code != protocol.ReplyOK {
		return nil
	}
	refused, err := f.r.decodeApplyReply(ctx, reply.Body, d)
	if err != nil {
		return nil
	}
	return refused
}

// restamp lifts fills that an owner did not take above its floor, and returns them. The floor
// stands for writes to other keys that were forgotten there: a key that is still held here as it
// was loaded was not written since.
func (f *fillQueue) raiseAboveWatermark(items []Item, d *delivery, refused []Rejection) (retry []Item) {
	for _, r := range refused {
		it := items[d.indexes[r.item]]
		before := it.Entry.Order
		if r.clockErr != nil || it.Entry.Order.Load.Compare(r.By.Write) <= 0 {
			continue
		}
		it.Entry.Order.Write = r.By.Write
		if _, applied, err := f.r.store.CompareAndApply(it.Namespace, it.Key, it.Entry, store.FromRequest, &before); applied && err == nil {
			retry = append(retry, it)
		}
	}
	return retry
}
