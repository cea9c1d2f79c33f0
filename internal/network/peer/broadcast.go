package peer

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	// NoticeEvery is how often a member is told a notice again.
	BroadcastInterval = 30 * time.Second

	broadcastRetry       = time.Second     // how soon one is that was not reached
	broadcastTimeout     = 2 * time.Second // of one request
	broadcastConcurrency = 16              // members that are told at the same time
)

// A Notice is what this member tells all others: when it changes, when one of them comes, and now and then.
type Broadcast struct {
	pool    *Pool
	op      uint8
	body    func() []byte
	onReply func(ring.Member, mux.Reply)
	wake    chan struct{} // holds a token when it has changed
}

// NewNotice returns a notice with the operation and the body of the request. body may return nil: there is
// nothing to tell. heard gets the replies; nil: nobody does.
func (p *Pool) NewBroadcast(op uint8, body func() []byte, onReply func(ring.Member, mux.Reply)) *Broadcast {
	return &Broadcast{pool: p, op: op, body: body, onReply: onReply, wake: make(chan struct{}, 1)}
}

// Changed says that there is something else to tell.
func (b *Broadcast) Changed() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// Run tells the others until ctx ends.
func (b *Broadcast) Run(ctx context.Context) {
	sentAt := make(map[uint64]time.Duration) // when each member was told
	for ctx.Err() == nil {
		changed := b.pool.View.Changed()
		body := b.body()
		if body == nil {
			select {
			case <-b.wake:
			case <-ctx.Done():
			}
			continue
		}
		backoff := BroadcastInterval
		if !b.sendDue(ctx, body, sentAt) {
			backoff = broadcastRetry
		}
		timer := time.NewTimer(backoff)
		select {
		case <-b.wake:
			clear(sentAt)
		case <-changed:
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
	}
}

// Tell tells all others now.
func (b *Broadcast) Send(ctx context.Context) {
	if body := b.body(); body != nil {
		b.sendDue(ctx, body, make(map[uint64]time.Duration))
	}
}

// tell tells the members that are due, and reports whether all were reached.
func (b *Broadcast) sendDue(ctx context.Context, body []byte, sentAt map[uint64]time.Duration) bool {
	others := b.pool.Members()
	for member := range sentAt {
		if !ring.Contains(others, member) {
			delete(sentAt, member)
		}
	}
	now := b.pool.Clock.Elapsed()
	due := slices.DeleteFunc(others, func(m ring.Member) bool {
		at, known := sentAt[m.Incarnation]
		return known && now-at < BroadcastInterval
	})
	var mu sync.Mutex
	var wg sync.WaitGroup
	all := true
	sem := make(chan struct{}, broadcastConcurrency)
	for _, m := range due {
		wg.Go(func() {
			sem <- struct{}{}
			defer func() { <-sem }()
			ctx, cancel := context.WithTimeout(ctx, broadcastTimeout)
			defer cancel()
			reply, err := b.pool.Call(ctx, m, mux.Request{Op: b.op, Body: body}, nil)
			if err == nil && b.onReply != nil {
				b.onReply(m, reply)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				all = false
				return
			}
			sentAt[m.Incarnation] = now // also a member that does not know the operation
		})
	}
	wg.Wait()
	return all
}
