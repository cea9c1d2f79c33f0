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
	// BroadcastInterval is how often an unchanged broadcast is resent to each
	// member.
	BroadcastInterval = 30 * time.Second

	broadcastRetry       = time.Second // delay before resending after a failure
	broadcastConcurrency = 16          // maximum number of concurrent requests
)

// A Broadcast keeps all other members informed of a piece of this node's state.
// It sends the state when it changes, when a member joins, and every
// BroadcastInterval.
type Broadcast struct {
	pool    *Pool
	op      uint8
	body    func() []byte
	onReply func(ring.Member, mux.Reply)
	wake    chan struct{} // signaled by Changed
}

// NewBroadcast returns a Broadcast that sends requests of type op. body returns
// the current request body, or nil if there is nothing to send. If onReply is
// not nil, it is called with each member's reply.
func (p *Pool) NewBroadcast(op uint8, body func() []byte, onReply func(ring.Member, mux.Reply)) *Broadcast {
	return &Broadcast{pool: p, op: op, body: body, onReply: onReply, wake: make(chan struct{}, 1)}
}

// Changed signals that the body has changed and must be resent to all members.
// It does not block.
func (b *Broadcast) Changed() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// Run sends the broadcast to the other members as needed until ctx is done.
func (b *Broadcast) Run(ctx context.Context) {
	sentAt := make(map[uint64]time.Duration) // last send time by incarnation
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

// Send sends the broadcast to all other members immediately and waits for the
// requests to finish.
func (b *Broadcast) Send(ctx context.Context) {
	if body := b.body(); body != nil {
		b.sendDue(ctx, body, make(map[uint64]time.Duration))
	}
}

// sendDue sends body to each member that has not received it within
// BroadcastInterval, and updates sentAt. It reports whether all requests
// succeeded.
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
			reply, err := b.pool.Call(ctx, m, mux.Request{Op: b.op, Body: body}, Wait{Limit: b.pool.Timeouts.Delivery})
			if err == nil && b.onReply != nil {
				b.onReply(m, reply)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				all = false
				return
			}
			sentAt[m.Incarnation] = now // even if the member does not support the operation
		})
	}
	wg.Wait()
	return all
}
