// Package fence prevents a node's abandoned writes from overwriting its later
// writes.
//
// A write is abandoned when its caller stops waiting while the request may
// still be in the network or in progress on the primary. Without fencing, it
// could be applied after the caller's next write:
//
//  1. A large Set is sent, and its context is cancelled.
//  2. The caller deletes the key. The small request arrives first.
//  3. The Set arrives and gets the later version.
//
// The node therefore records abandoned writes in a Table. Before it starts
// another write of the same key, it asks the primary to abort them.
package fence

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// maxAborts limits the concurrent aborts in one call of BeforeWrite or
// BeforeClear.
const maxAborts = 64

// An Abandoned is a write request whose caller has stopped waiting, but which
// may still take effect.
type Abandoned struct {
	Cache string
	// Keys are the keys that the request writes. It is nil for a Clear, which
	// affects all keys.
	Keys []string
	// TTL is the time after which the request can no longer take effect.
	TTL time.Duration
	// Abort cancels the request. It returns nil once the request either has
	// taken effect or never will. It may be called repeatedly and concurrently,
	// and must return when ctx is done.
	Abort func(ctx context.Context) error

	expires time.Time
}

// A Table holds the abandoned requests of a node. It is safe for concurrent use,
// and the zero value is an empty table.
type Table struct {
	// size equals len(requests). It lets writes skip locking mu when the table
	// is empty.
	size atomic.Int64

	mu       sync.Mutex
	requests map[*Abandoned]*time.Timer
	byTarget map[target][]*Abandoned
}

// A target is the key, or the whole cache, that a request affects.
type target struct {
	cache, key string
	whole      bool
}

func (a *Abandoned) targets() []target {
	if a.Keys == nil {
		return []target{{cache: a.Cache, whole: true}}
	}
	targets := make([]target, len(a.Keys))
	for i, key := range a.Keys {
		targets[i] = target{cache: a.Cache, key: key}
	}
	return targets
}

// Add records an abandoned request. The request stays in the table until it has
// been aborted or its TTL has passed. The table retains the pointer, so the
// caller must not modify the request afterwards.
func (t *Table) Add(a *Abandoned) {
	a.expires = time.Now().Add(a.TTL)
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.requests == nil {
		t.requests = make(map[*Abandoned]*time.Timer)
		t.byTarget = make(map[target][]*Abandoned)
	}
	t.requests[a] = time.AfterFunc(a.TTL, func() { t.remove(a) })
	t.size.Store(int64(len(t.requests)))
	for _, target := range a.targets() {
		t.byTarget[target] = append(t.byTarget[target], a)
	}
}

func (t *Table) remove(a *Abandoned) {
	t.mu.Lock()
	defer t.mu.Unlock()
	timer := t.requests[a]
	if timer == nil {
		return
	}
	timer.Stop()
	delete(t.requests, a)
	t.size.Store(int64(len(t.requests)))
	for _, target := range a.targets() {
		if rest := slices.DeleteFunc(t.byTarget[target], func(b *Abandoned) bool { return b == a }); len(rest) > 0 {
			t.byTarget[target] = rest
		} else {
			delete(t.byTarget, target)
		}
	}
}

// Empty reports whether the table has no requests. It does not take the lock.
func (t *Table) Empty() bool { return t.size.Load() == 0 }

// BeforeWrite aborts the abandoned requests that affect any of keys. If it returns
// an error, the caller must not write the keys.
func (t *Table) BeforeWrite(ctx context.Context, cache string, keys ...string) error {
	if t.Empty() {
		return nil
	}
	t.mu.Lock()
	found := make(map[*Abandoned]bool)
	for _, a := range t.byTarget[target{cache: cache, whole: true}] {
		found[a] = true
	}
	for _, key := range keys {
		for _, a := range t.byTarget[target{cache: cache, key: key}] {
			found[a] = true
		}
	}
	t.mu.Unlock()
	return t.abortAll(ctx, found)
}

// BeforeClear is like BeforeWrite, but aborts all abandoned requests for the
// cache.
func (t *Table) BeforeClear(ctx context.Context, cache string) error {
	t.mu.Lock()
	found := make(map[*Abandoned]bool)
	for a := range t.requests {
		if a.Cache == cache {
			found[a] = true
		}
	}
	t.mu.Unlock()
	return t.abortAll(ctx, found)
}

func (t *Table) abortAll(ctx context.Context, requests map[*Abandoned]bool) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxAborts)
	for a := range requests {
		group.Go(func() error { return t.Abort(ctx, a) })
	}
	return group.Wait()
}

// Abort aborts a request that was passed to Add and removes it from the table.
// It returns nil if the request has been aborted or has expired.
func (t *Table) Abort(ctx context.Context, a *Abandoned) error {
	ctx, cancel := context.WithDeadline(ctx, a.expires)
	defer cancel()
	if err := a.Abort(ctx); err != nil && time.Now().Before(a.expires) {
		return err
	}
	t.remove(a)
	return nil
}
