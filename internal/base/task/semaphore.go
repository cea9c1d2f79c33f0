package task

import (
	"container/list"
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"
)

// A Semaphore limits the number of concurrent calls. It is safe for concurrent
// use. A nil *Semaphore imposes no limit.
//
// Urgent waiters are served first, and background waiters last. Normal waiters
// are served in adaptive LIFO order (Maurer, "Fail at Scale", ACM Queue 2015),
// which is FIFO while the queue drains quickly and LIFO once it backs up. Under
// overload the oldest waiters are close to their deadlines, so serving them
// would waste the permit.
type Semaphore struct {
	size int // number of permits

	mu sync.Mutex
	// free is the number of available permits, which is 0 whenever there is a
	// waiter. It is guarded by mu.
	free int
	// queues holds the *waiter values of each priority. It is guarded by mu.
	queues [Urgent + 1]list.List
}

// A Priority determines the order in which waiters get a permit.
type Priority int32

// The priorities, from lowest to highest.
const (
	Background Priority = iota // no caller is waiting for the result
	Normal
	Urgent // another call that needs a permit is waiting for the result
)

// NewSemaphore returns a Semaphore with size permits. If size is 0, it returns
// nil, which means no limit.
func NewSemaphore(size int) *Semaphore {
	if size == 0 {
		return nil
	}
	return &Semaphore{size: size, free: size}
}

// Size returns the number of permits, which is math.MaxInt if p is nil.
func (p *Semaphore) Size() int {
	if p == nil {
		return math.MaxInt
	}
	return p.size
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
	for priority := Urgent; priority >= Background; priority-- {
		queue := &p.queues[priority]
		next := queue.Front()
		if next == nil {
			continue
		}
		if priority == Normal && time.Since(next.Value.(*waiter).since) > lifoAfter {
			next = queue.Back()
		}
		c := queue.Remove(next).(*waiter)
		c.elem = nil
		close(c.granted)
		return
	}
	p.free++
}

// lifoAfter is the queueing delay at which a Semaphore switches to LIFO order.
const lifoAfter = 10 * time.Millisecond

// A waiter is one call's request for a permit from a Semaphore.
type waiter struct {
	sem *Semaphore

	since    time.Time     // time at which the waiter was queued
	granted  chan struct{} // closed when the permit is granted
	elem     *list.Element // queue element, or nil if not queued; guarded by sem.mu
	priority Priority      // queue that holds elem; guarded by sem.mu
}

func (c *waiter) acquire(ctx context.Context, priority *atomic.Int32) error {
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
	c.since = time.Now()
	c.granted = make(chan struct{})
	c.priority = Priority(priority.Load())
	c.elem = p.queues[c.priority].PushBack(c)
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
	p.queues[c.priority].Remove(c.elem)
	c.elem = nil
	return ctx.Err()
}

// raise moves c to the queue of the given priority if it is waiting in a lower
// queue.
func (c *waiter) raise(to Priority) {
	if c.sem == nil {
		return
	}
	c.sem.mu.Lock()
	defer c.sem.mu.Unlock()
	if c.elem != nil && c.priority < to {
		c.sem.queues[c.priority].Remove(c.elem)
		c.elem = c.sem.queues[to].PushBack(c)
		c.priority = to
	}
}

// yieldAfter is how long a call keeps its slot while it waits for another call.
// After this time the slot is released. See [Slot.Yield].
const yieldAfter = 10 * time.Millisecond

// A Slot holds the two permits that a call needs to run: one from the cache's
// semaphore and one from the node's semaphore. The call releases both permits
// while it waits for another call, so nested calls cannot deadlock. A Slot is
// safe for concurrent use. A nil *Slot represents a call without limits.
type Slot struct {
	// BeforeResume, if not nil, is called before the permits are reacquired after a Yield.
	// It may block, and must fail only if the call's context is done.
	BeforeResume func() error

	ctx         context.Context // context of the call that owns the slot
	cache, node waiter
	priority    atomic.Int32 // holds a Priority; written under mu

	mu sync.Mutex
	// held reports whether the call holds both permits. It is guarded by mu.
	held bool
	// released reports whether Release has been called. It is guarded by mu.
	released bool
	// yields is the number of the call's goroutines that have yielded the slot.
	// It is guarded by mu.
	yields int
	// reacquiring is non-nil while a goroutine is reacquiring the permits, and
	// is closed when that attempt ends. It is guarded by mu.
	reacquiring chan struct{}
	// onRelease is the function that was passed to OnRelease. It is guarded by mu.
	onRelease func()
}

// NewSlot returns a Slot, not yet acquired, for a call with the given context.
// The slot has Background priority until it is raised. NewSlot returns nil if
// both semaphores are nil.
func NewSlot(ctx context.Context, cache, node *Semaphore) *Slot {
	if cache == nil && node == nil {
		return nil
	}
	return &Slot{ctx: ctx, cache: waiter{sem: cache}, node: waiter{sem: node}}
}

// TryAcquire acquires the slot without blocking and reports whether it
// succeeded.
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

// Raise raises the slot to the given priority, even if the slot is already
// queued. It never lowers the priority.
func (p *Slot) Raise(to Priority) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if to > Priority(p.priority.Load()) {
		p.priority.Store(int32(to))
		p.cache.raise(to)
		p.node.raise(to)
	}
}

// Acquire blocks until the slot is acquired or the call's context is done.
func (p *Slot) Acquire() error {
	if err := p.cache.acquire(p.ctx, &p.priority); err != nil {
		return err
	}
	// Acquire the node's permit last, so that a call never holds it while
	// waiting for another permit.
	if err := p.node.acquire(p.ctx, &p.priority); err != nil {
		p.cache.sem.release()
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.held = true
	if p.released || p.yields > 0 {
		p.releaseIfHeldLocked()
	}
	return nil
}

func (p *Slot) releaseBoth() {
	p.node.sem.release()
	p.cache.sem.release()
}

// Release releases the slot permanently. Further calls have no effect.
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
	if p.onRelease != nil {
		p.onRelease()
		p.onRelease = nil
	}
}

// OnRelease arranges for f to be called once, when the slot is released by Release or
// after a Yield. f must neither block nor use the slot. p must not be nil.
func (p *Slot) OnRelease(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.onRelease = f
}

// Yield must be called before the slot's owner waits for another call, and the
// returned resume function must be called when the wait ends. If the wait lasts
// longer than yieldAfter, the slot is released in the meantime. In that case,
// resume blocks until the slot is reacquired or the slot's context is done,
// even if the wait itself had a shorter deadline.
func (p *Slot) Yield() (resume func()) {
	if p == nil {
		return func() {}
	}
	timer := time.AfterFunc(yieldAfter, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.yields++
		if p.yields > 0 {
			p.releaseIfHeldLocked()
		}
	})
	return func() {
		// The timer has fired, so the slot has been released or is about to be.
		if !timer.Stop() {
			p.resume()
		}
	}
}

func (p *Slot) resume() {
	p.Raise(Urgent)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.yields--
	for !p.held && !p.released && p.yields <= 0 && p.ctx.Err() == nil {
		// Wait if another goroutine of the same call is already reacquiring the
		// slot.
		if reacquiring := p.reacquiring; reacquiring != nil {
			p.mu.Unlock()
			<-reacquiring
			p.mu.Lock()
			continue
		}
		p.reacquiring = make(chan struct{})
		p.mu.Unlock()
		// These calls fail only if the context is done, which ends the loop.
		acquired := (p.BeforeResume == nil || p.BeforeResume() == nil) && p.Acquire() == nil
		p.mu.Lock()
		if !acquired {
			p.releaseIfHeldLocked()
		}
		close(p.reacquiring)
		p.reacquiring = nil
	}
}
