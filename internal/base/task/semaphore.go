package task

import (
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Places is a semaphore that bounds the calls that run at a time. It is safe for
// concurrent use; a nil *Places has no bound.
//
// Calls that other calls wait for go first. The rest are served in adaptive LIFO
// order (Maurer, "Fail at Scale", ACM Queue 2015): first in, first out while the
// queue drains quickly, and newest first once it does not. Under overload the
// oldest calls are close to their deadlines, so serving them would waste the slot.
type Semaphore struct {
	mu       sync.Mutex
	free     int       // guarded by mu; 0 while a call waits
	priority list.List // guarded by mu; of *claim
	normal   list.List // guarded by mu; the same
}

// NewPlaces returns so many places. 0: nil.
func NewSemaphore(size int) *Semaphore {
	if size == 0 {
		return nil
	}
	return &Semaphore{free: size}
}

func (p *Semaphore) tryAcquire() bool {
	if p == nil {
		return true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.free == 0 {
		return false
	}
	p.free--
	return true
}

func (p *Semaphore) release() {
	if p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.releaseLocked()
	}
}

func (p *Semaphore) releaseLocked() {
	queue, next := &p.priority, p.priority.Front()
	if next == nil {
		queue, next = &p.normal, p.normal.Front()
		if next != nil && time.Since(next.Value.(*waiter).since) > lifoAfter {
			next = p.normal.Back()
		}
	}
	if next == nil {
		p.free++
		return
	}
	c := queue.Remove(next).(*waiter)
	c.elem = nil
	close(c.granted)
}

// lifoAfter is the queueing delay at which Places switches to LIFO order.
const lifoAfter = 10 * time.Millisecond

// A claim is that of one call to one of some places.
type waiter struct {
	sem *Semaphore

	since    time.Time     // when it began to wait
	granted  chan struct{} // closed when the call has its place
	elem     *list.Element // guarded by of.mu; in a queue of the places; nil: it does not wait
	priority bool          // guarded by of.mu; that queue is the one which goes first
}

func (c *waiter) acquire(ctx context.Context, urgent *atomic.Bool) error {
	p := c.sem
	if p == nil {
		return nil
	}
	p.mu.Lock()
	if p.free > 0 {
		p.free--
		p.mu.Unlock()
		return nil
	}
	c.since, c.granted = time.Now(), make(chan struct{})
	if c.priority = urgent.Load(); c.priority {
		c.elem = p.priority.PushBack(c)
	} else {
		c.elem = p.normal.PushBack(c)
	}
	p.mu.Unlock()
	select {
	case <-c.granted:
		return nil
	case <-ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.elem == nil {
		p.releaseLocked()
		return ctx.Err()
	}
	p.priority.Remove(c.elem) // it is in one of them
	p.normal.Remove(c.elem)
	c.elem = nil
	return ctx.Err()
}

// hurry has a claim go first that waits.
func (c *waiter) prioritize() {
	if c.sem == nil {
		return
	}
	c.sem.mu.Lock()
	defer c.sem.mu.Unlock()
	if c.elem != nil && !c.priority {
		c.sem.normal.Remove(c.elem)
		c.elem, c.priority = c.sem.priority.PushBack(c), true
	}
}

// awayAfter is how long a call waits for another one until it gives its place to others.
const yieldAfter = 10 * time.Millisecond

// A Place is what one call has of the places of its cache and of those of its node. While the call
// waits for another one it has none: so no two calls wait for each other's. It may be used
// concurrently; a nil Place is of a call that is not bounded.
type Slot struct {
	ctx         context.Context // of the call
	cache, node waiter
	urgent      atomic.Bool // others wait for the call, or it has begun

	mu          sync.Mutex
	held        bool          // guarded by mu
	released    bool          // guarded by mu; the call has returned
	yields      int           // guarded by mu; parts of the call that wait for others
	reacquiring chan struct{} // guarded by mu; closed when the call has a place again, or its time is up; nil: it asks for none
}

// NewPlace returns the place of a call, which has yet to take it. The call's context is life. Nil:
// nothing bounds the call.
func NewSlot(ctx context.Context, cache, node *Semaphore) *Slot {
	if cache == nil && node == nil {
		return nil
	}
	return &Slot{ctx: ctx, cache: waiter{sem: cache}, node: waiter{sem: node}}
}

// Try takes the place if it is free.
func (p *Slot) TryAcquire() bool {
	if p == nil {
		return true
	}
	if !p.cache.sem.tryAcquire() {
		return false
	}
	if !p.node.sem.tryAcquire() {
		p.cache.sem.release()
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.held = true
	return true
}

// Hurry has the call go before those that nobody waits for, also when it waits already: another call
// needs it.
func (p *Slot) Prioritize() {
	if p != nil && !p.urgent.Swap(true) {
		p.cache.prioritize()
		p.node.prioritize()
	}
}

// Take waits for the place until the call's context ends.
func (p *Slot) Acquire() error {
	if err := p.cache.acquire(p.ctx, &p.urgent); err != nil {
		return err
	}
	// That of the node comes last: a call that has it waits for no other place.
	if err := p.node.acquire(p.ctx, &p.urgent); err != nil {
		p.cache.sem.release()
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.held = !p.released && p.yields <= 0; !p.held {
		p.releaseBoth()
	}
	return nil
}

func (p *Slot) releaseBoth() {
	p.node.sem.release()
	p.cache.sem.release()
}

// Free gives the place back for good. Only the first call counts.
func (p *Slot) Release() {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.released = true
	p.releaseIfHeldLocked()
}

func (p *Slot) releaseIfHeldLocked() {
	if p.held {
		p.held = false
		p.releaseBoth()
	}
}

// Away is called when the call, or a part of it, begins to wait for another one, and what it
// returns when that is over. If it takes long others have the place meanwhile, and the call waits
// for it again, however short its part was to wait: what it does next needs the place.
func (p *Slot) Yield() (resume func()) {
	if p == nil {
		return func() {}
	}
	timer := time.AfterFunc(yieldAfter, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.yields++; p.yields > 0 {
			p.releaseIfHeldLocked()
		}
	})
	return func() {
		if !timer.Stop() { // it has gone away, or is about to
			p.resume()
		}
	}
}

func (p *Slot) resume() {
	p.Prioritize()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.yields--
	for !p.held && !p.released && p.yields <= 0 && p.ctx.Err() == nil {
		if reacquiring := p.reacquiring; reacquiring != nil { // another part of the call asks
			p.mu.Unlock()
			<-reacquiring
			p.mu.Lock()
			continue
		}
		p.reacquiring = make(chan struct{})
		p.mu.Unlock()
		_ = p.Acquire() // else the call's time is up
		p.mu.Lock()
		close(p.reacquiring)
		p.reacquiring = nil
	}
}
