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
	NoticeEvery = 30 * time.Second

	noticeRetry  = time.Second     // how soon one is that was not reached
	noticeWithin = 2 * time.Second // of one request
	noticeAtOnce = 16              // members that are told at the same time
)

// A Notice is what this member tells all others: when it changes, when one of them comes, and now and then.
type Notice struct {
	pool  *Pool
	op    uint8
	body  func() []byte
	heard func(ring.Member, mux.Reply)
	wake  chan struct{} // holds a token when it has changed
}

// NewNotice returns a notice with the operation and the body of the request. body may return nil: there is
// nothing to tell. heard gets the replies; nil: nobody does.
func (p *Pool) NewNotice(op uint8, body func() []byte, heard func(ring.Member, mux.Reply)) *Notice {
	return &Notice{pool: p, op: op, body: body, heard: heard, wake: make(chan struct{}, 1)}
}

// Changed says that there is something else to tell.
func (n *Notice) Changed() {
	select {
	case n.wake <- struct{}{}:
	default:
	}
}

// Run tells the others until ctx ends.
func (n *Notice) Run(ctx context.Context) {
	told := make(map[uint64]time.Duration) // when each member was told
	for ctx.Err() == nil {
		changed := n.pool.View.Changed()
		body := n.body()
		if body == nil {
			select {
			case <-n.wake:
			case <-ctx.Done():
			}
			continue
		}
		pause := NoticeEvery
		if !n.tell(ctx, body, told) {
			pause = noticeRetry
		}
		timer := time.NewTimer(pause)
		select {
		case <-n.wake:
			clear(told)
		case <-changed:
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
	}
}

// Tell tells all others now.
func (n *Notice) Tell(ctx context.Context) {
	if body := n.body(); body != nil {
		n.tell(ctx, body, make(map[uint64]time.Duration))
	}
}

// tell tells the members that are due, and reports whether all were reached.
func (n *Notice) tell(ctx context.Context, body []byte, told map[uint64]time.Duration) bool {
	others := n.pool.Members()
	for member := range told {
		if !ring.Contains(others, member) {
			delete(told, member)
		}
	}
	now := n.pool.Clock.Elapsed()
	due := slices.DeleteFunc(others, func(m ring.Member) bool {
		at, known := told[m.Incarnation]
		return known && now-at < NoticeEvery
	})
	var mu sync.Mutex
	var wait sync.WaitGroup
	all := true
	turns := make(chan struct{}, noticeAtOnce)
	for _, m := range due {
		wait.Go(func() {
			turns <- struct{}{}
			defer func() { <-turns }()
			ctx, cancel := context.WithTimeout(ctx, noticeWithin)
			defer cancel()
			reply, err := n.pool.Call(ctx, m, mux.Request{Op: n.op, Body: body}, nil)
			if err == nil && n.heard != nil {
				n.heard(m, reply)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				all = false
				return
			}
			told[m.Incarnation] = now // also a member that does not know the operation
		})
	}
	wait.Wait()
	return all
}
