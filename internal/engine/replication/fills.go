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
	maxFillsWaiting = 4096
)

// fills gathers what was loaded and sends it to the other owners a moment later, many entries
// together. No caller waits for that, and nothing is sent twice: a copy that gets lost is found
// missing when the owners compare.
type fills struct {
	r *Replicator

	mu      sync.Mutex
	waiting []Item // guarded by mu
	timer   bool   // guarded by mu: a flush is due
}

func (f *fills) add(it Item) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.waiting) >= maxFillsWaiting {
		return
	}
	f.waiting = append(f.waiting, it)
	if !f.timer {
		f.timer = f.r.local.Go(f.flush)
	}
}

func (f *fills) flush(ctx context.Context) {
	if ring.State(f.r.local.State.Load()) != ring.Leaving { // else others own it at once
		task.Sleep(ctx, FillDelay)
	}
	for _, send := range f.take() {
		f.r.local.Go(func(context.Context) { send(ctx) })
	}
}

// drain sends what is waiting, and returns when it has arrived or ctx ended: a load may end while its owner leaves.
func (f *fills) drain(ctx context.Context) error {
	var wait sync.WaitGroup
	for _, send := range f.take() {
		wait.Go(func() { send(ctx) })
	}
	wait.Wait()
	return ctx.Err()
}

// bring brings items to the other owners, and returns when those that are within reach have them or
// ctx ended.
func (f *fills) bring(ctx context.Context, items []Item) {
	var wait sync.WaitGroup
	for _, d := range f.r.deliveriesFor(items, nil) {
		if f.r.peers.Healthy(d.to.Member) {
			wait.Go(func() { f.send(ctx, items, d) })
		} else {
			f.r.local.Go(func(life context.Context) { f.send(life, items, d) })
		}
	}
	wait.Wait()
}

// take returns what is waiting as functions that each bring some of it to an
// owner.
func (f *fills) take() (sends []func(ctx context.Context)) {
	f.mu.Lock()
	items := f.waiting
	f.waiting, f.timer = nil, false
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
func (f *fills) send(ctx context.Context, items []Item, d *delivery) {
	again := f.restamp(items, d, f.deliver(ctx, d))
	if len(again) == 0 {
		return
	}
	all := make([]int, len(again))
	for i := range all {
		all[i] = i
	}
	f.deliver(ctx, f.r.newDelivery(f.r.local.View.Load(), d.to, again, all))
}

// deliver brings fills to one owner, and returns those that it did not take.
func (f *fills) deliver(ctx context.Context, d *delivery) []Outranked {
	reply, err := f.r.bring(ctx, d)
	if err != nil || reply.Code != protocol.ReplyOK {
		return nil
	}
	refused, err := f.r.readApplied(ctx, reply.Body, d)
	if err != nil {
		return nil
	}
	return refused
}

// restamp lifts fills that an owner did not take above its floor, and returns them. The floor
// stands for writes to other keys that were forgotten there: a key that is still held here as it
// was loaded was not written since.
func (f *fills) restamp(items []Item, d *delivery, refused []Outranked) (again []Item) {
	for _, r := range refused {
		it := items[d.items[r.item]]
		before := it.Entry.Order
		if r.fault != nil || it.Entry.Order.Load.Compare(r.By.Write) <= 0 {
			continue
		}
		it.Entry.Order.Write = r.By.Write
		if _, applied, err := f.r.store.ApplyOn(it.Space, it.Key, it.Entry, store.FromRequest, &before); applied && err == nil {
			again = append(again, it)
		}
	}
	return again
}
