package lock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache"
)

// The queue of a lock provides fairness. Mutual exclusion does not depend on it.
//
// The queue is a cache entry that lists tickets in ascending order, as in Lamport's bakery
// algorithm. Only the first waiter may take the lock, and only this waiter extends the
// entry's TTL. If it dies, the entry expires, and the live waiters insert their tickets
// again. Each Locker has at most one waiter in a queue; its other callers wait at a gate.

// queueTTL is how long a dead waiter can block a queue.
const queueTTL = 2 * time.Second

// A gate admits the local callers of one key to the queue, in order of arrival.
type gate struct {
	*semaphore.Weighted
	users int // guarded by Locker.mu
}

// enter waits until the caller is the first local waiter of key.
func (l *Locker) enter(ctx context.Context, key string) (leave func(), err error) {
	l.mu.Lock()
	g := l.gates[key]
	if g == nil {
		g = &gate{Weighted: semaphore.NewWeighted(1)}
		l.gates[key] = g
	}
	g.users++
	l.mu.Unlock()
	drop := func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		g.users--
		if g.users == 0 {
			delete(l.gates, key)
		}
	}
	if err := g.Acquire(ctx, 1); err != nil {
		drop()
		return nil, err
	}
	return func() {
		g.Release(1)
		drop()
	}, nil
}

// A waiter is one call of Lock.
type waiter struct {
	*Locker
	lease *Lease
	// ticket consists of a hexadecimal number and the lease's ID. It is empty until the
	// waiter joins the queue.
	ticket    string
	movedAt   time.Time // time at which the position last changed
	touchedAt time.Time // time at which the waiter last extended the TTL of the queue
	place     int       // last known position in the queue
}

// wait acquires the lock for lease, queuing if necessary.
func (l *Locker) wait(ctx context.Context, lease *Lease) error {
	leave, err := l.enter(ctx, lease.key)
	if err != nil {
		return err
	}
	defer leave()
	w := &waiter{Locker: l, lease: lease, movedAt: time.Now()}
	defer w.dequeue()
	var unavailable error
	for err = l.try(ctx, lease); err != nil && ctx.Err() == nil; err = w.poll(ctx) {
		unavailable = nil
		if errors.Is(err, peercache.ErrUnavailable) {
			unavailable = err
		} else if !errors.Is(err, ErrHeld) {
			return err
		}
		// Polling adds at most an eighth to the time for which a lock is held.
		_ = sleep(ctx, min(max(time.Since(w.movedAt)/8, minPoll), maxPoll))
	}
	switch {
	case err == nil:
		return nil
	case unavailable != nil:
		return fmt.Errorf("%w: %w", ctx.Err(), unavailable)
	}
	return ctx.Err()
}

// poll keeps the waiter in the queue, and takes the lock if it is the waiter's turn.
// Otherwise it returns ErrHeld.
func (w *waiter) poll(ctx context.Context) error {
	if time.Since(w.touchedAt) < queueTTL/3 { // The waiter was first a moment ago.
		return w.lease.take(ctx)
	}
	e, _, err := w.cache.LookupEntry(ctx, queueKey(w.lease.key))
	if err != nil {
		return err
	}
	place := slices.Index(strings.Fields(e.Value), w.ticket)
	if place != w.place {
		w.place = place
		w.movedAt = time.Now()
	}
	switch {
	case place < 0:
		return cmp.Or(w.enqueue(ctx), ErrHeld)
	case place > 0:
		return ErrHeld
	}
	if err = w.lease.take(ctx); errors.Is(err, ErrHeld) {
		w.touchedAt = time.Now()
		_ = w.cache.Touch(ctx, e.Key, queueTTL) // If the queue expires, the waiters rebuild it.
	}
	return err
}

// enqueue inserts the waiter's ticket. A new ticket follows all tickets in the queue. It
// is based on the time, so that it also follows the tickets of an expired queue.
func (w *waiter) enqueue(ctx context.Context) error {
	return w.changeQueue(ctx, func(tickets []string) []string {
		if w.ticket == "" {
			var last int64
			if len(tickets) > 0 {
				_, _ = fmt.Sscanf(tickets[len(tickets)-1], "%x-", &last)
			}
			w.ticket = fmt.Sprintf("%016x-%s", max(time.Now().UnixNano(), last+1), w.lease.id)
		}
		return append(tickets, w.ticket)
	})
}

// dequeue removes the waiter's ticket in the background.
func (w *waiter) dequeue() {
	if w.ticket == "" {
		return
	}
	var options []peercache.SetOption
	if w.place == 0 { // The next waiter needs time to notice that it must extend the TTL.
		options = append(options, peercache.WithTTL(queueTTL))
	}
	key := w.lease.key
	done := make(chan struct{})
	w.mu.Lock()
	previous := w.removals[key]
	w.removals[key] = done
	w.mu.Unlock()
	w.lease.dequeuing.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), queueTTL)
		defer cancel()
		// A ticket that stays behind expires with the queue.
		_ = w.changeQueue(ctx, func(others []string) []string { return others }, options...)
		if previous != nil {
			<-previous
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		close(done)
		if w.removals[key] == done {
			delete(w.removals, key)
		}
	})
}

// awaitRemovals waits until the finished Lock calls of l have left the queue of key, or
// until ctx is done. Their tickets would make a free lock seem contended.
func (l *Locker) awaitRemovals(ctx context.Context, key string) {
	l.mu.Lock()
	done := l.removals[key]
	l.mu.Unlock()
	if done != nil {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
}

// changeQueue replaces the queue with the result of change, which receives the tickets of
// the other waiters. An existing queue keeps its expiry time unless the options change it,
// and a new queue gets queueTTL.
func (w *waiter) changeQueue(
	ctx context.Context, change func(others []string) []string, options ...peercache.SetOption,
) error {
	key := queueKey(w.lease.key)
	changed := func(queue string) string {
		tickets := change(slices.DeleteFunc(strings.Fields(queue), func(t string) bool { return t == w.ticket }))
		slices.Sort(tickets)
		return strings.Join(tickets, " ")
	}
	for {
		_, err := w.cache.Update(ctx, key, func(queue string, ok bool) (string, error) {
			if !ok {
				return "", peercache.ErrNotFound
			}
			return changed(queue), nil
		}, options...)
		if errors.Is(err, peercache.ErrNotFound) {
			err = w.cache.Set(ctx, key, changed(""), peercache.IfAbsent(), peercache.WithTTL(queueTTL))
		}
		if !errors.Is(err, peercache.ErrConflict) {
			return err
		}
	}
}
