package load

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// A primary that has no loader for a cache delegates the load to a peer that
// requests the key. The peer delivers the result in a separate request, even if
// its original request has been cancelled.
//
// When that original request ends, the primary cannot tell whether it was
// cancelled or the peer has died. The primary therefore delegates the load to
// the next waiting peer as well. The first result to arrive wins.

// delegate assigns the load f, which the caller must have claimed, to the peer
// d. It returns false if the load has ended, for example because another owner
// already has the value.
func (l *Loader) delegate(ctx context.Context, f *flight, d *Delegate) bool {
	if l.phaseOf(f) == preparing {
		ctx, cancel := context.WithTimeout(ctx, maxCallDelay)
		defer cancel()
		l.prepare(ctx, []*flight{f})
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	f.phase, f.delegate = delegated, d
	return !hasEnded(f)
}

// redelegate handles a repeated request from the member that is already running
// the load f. It replaces the member's earlier request with d, and returns
// false if f is not delegated to that member.
//
// A member has at most one request per key in flight. A new request therefore
// means that the connection of the earlier request has broken, even if this
// node has not detected that yet.
func (l *Loader) redelegate(f *flight, d *Delegate) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if hasEnded(f) || d == nil || d.Member == 0 || f.delegate == nil || f.delegate.Member != d.Member {
		return false
	}
	f.delegate = d
	return true
}

// waitForDelegate asks d to run the load and waits for the result.
func (l *Loader) waitForDelegate(ctx context.Context, f *flight, d *Delegate) Result {
	err := fmt.Errorf("%w: cannot ask the requesting node to run its loader", protocol.ErrUnavailable)
	if ctx.Err() == nil && d.Start(f.id) {
		l.mu.Lock()
		f.heardAt = l.local.Clock.Elapsed()
		l.mu.Unlock()
		select {
		case <-f.ctx.Done():
			return f.result
		case <-ctx.Done():
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if f.delegate == d {
		f.delegate = nil
		f.unclaimed <- struct{}{}
	}
	if ctx.Err() != nil {
		err = ctx.Err()
	}
	return Result{Err: err}
}

// KeepAlive records that a peer is still running a delegated load. It returns false
// if the flight has ended, and the peer should then cancel the load.
func (l *Loader) KeepAlive(id uint64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	f := l.byID[id]
	if f != nil {
		f.heardAt = l.local.Clock.Elapsed()
		l.renewDelegationLocked(f)
	}
	return f != nil
}

// renewDelegationLocked restarts the timer that abandons f after
// delegationTimeout. If f has a waiter or is running locally when the timer
// fires, f is not abandoned.
func (l *Loader) renewDelegationLocked(f *flight) {
	if f.expiry != nil {
		f.expiry.Stop()
	}
	f.expiry = time.AfterFunc(delegationTimeout, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if f.waiters == 0 && f.phase != running {
			l.endLocked(f, Result{Err: errAbandoned})
		}
	})
}

// Complete ends a delegated flight with the result delivered by the peer. It
// returns false if the flight has already ended.
func (l *Loader) Complete(ns *store.Namespace, key string, id uint64, outcome protocol.Loaded) bool {
	l.mu.Lock()
	f := l.byID[id]
	l.mu.Unlock()
	if f == nil || f.flightKey != (flightKey{cacheKey{ns, key}, false}) {
		return false
	}
	l.finish(ns, []*flight{f}, []protocol.Loaded{outcome})
	return true
}

// AwaitForPeer waits for this node's load of a key on behalf of a peer. The
// peer also considers itself the primary and is about to load the same key. The
// waiting callback is called before AwaitForPeer blocks. The result is false if
// the peer must load the key itself.
//
// If neither member has committed to the load yet, the member with the greater
// incarnation loads the key. This prevents two members from waiting for each
// other.
func (l *Loader) AwaitForPeer(
	ctx context.Context, ns *store.Namespace, key string, peer uint64, waiting func(),
) (Result, bool) {
	f := l.find(ctx, flightKey{cacheKey{ns, key}, false})
	if f == nil {
		return Result{}, false
	}
	defer l.leave(f)
	if l.phaseOf(f) == preparing && l.local.Incarnation < peer {
		return Result{}, false
	}
	waiting()
	poll := time.NewTicker(l.local.Timeouts.SilenceTimeout)
	defer poll.Stop()
	for len(f.unclaimed) == 0 {
		select {
		case <-f.ctx.Done():
			return f.result, f.result.Err == nil
		case <-poll.C:
		case <-ctx.Done():
			return Result{}, false
		}
	}
	return Result{}, false
}
