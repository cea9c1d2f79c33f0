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
	mu    sync.Mutex
	free  int       // guarded by mu; 0 while a call waits
	first list.List // guarded by mu; of *claim
	rest  list.List // guarded by mu; the same
}

// NewPlaces returns so many places. 0: nil.
func NewSemaphore(most int) *Semaphore {
	if most == 0 {
		return nil
	}
	return &Semaphore{free: most}
}

func (p *Semaphore) try() bool {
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

func (p *Semaphore) give() {
	if p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.giveLocked()
	}
}

func (p *Semaphore) giveLocked() {
	queue, next := &p.first, p.first.Front()
	if next == nil {
		queue, next = &p.rest, p.rest.Front()
		if next != nil && time.Since(next.Value.(*claim).since) > lifoAfter {
			next = p.rest.Back()
		}
	}
	if next == nil {
		p.free++
		return
	}
	c := queue.Remove(next).(*claim)
	c.at = nil
	close(c.given)
}

// lifoAfter is the queueing delay at which Places switches to LIFO order.
const lifoAfter = 10 * time.Millisecond

// A claim is that of one call to one of some places.
type claim struct {
	of *Semaphore

	since time.Time     // when it began to wait
	given chan struct{} // closed when the call has its place
	at    *list.Element // guarded by of.mu; in a queue of the places; nil: it does not wait
	first bool          // guarded by of.mu; that queue is the one which goes first
}

func (c *claim) take(ctx context.Context, urgent *atomic.Bool) error {
	p := c.of
	if p == nil {
		return nil
	}
	p.mu.Lock()
	if p.free > 0 {
		p.free--
		p.mu.Unlock()
		return nil
	}
	c.since, c.given = time.Now(), make(chan struct{})
	if c.first = urgent.Load(); c.first {
		c.at = p.first.PushBack(c)
	} else {
		c.at = p.rest.PushBack(c)
	}
	p.mu.Unlock()
	select {
	case <-c.given:
		return nil
	case <-ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.at == nil {
		p.giveLocked()
		return ctx.Err()
	}
	p.first.Remove(c.at) // it is in one of them
	p.rest.Remove(c.at)
	c.at = nil
	return ctx.Err()
}

// hurry has a claim go first that waits.
func (c *claim) hurry() {
	if c.of == nil {
		return
	}
	c.of.mu.Lock()
	defer c.of.mu.Unlock()
	if c.at != nil && !c.first {
		c.of.rest.Remove(c.at)
		c.at, c.first = c.of.first.PushBack(c), true
	}
}

// awayAfter is how long a call waits for another one until it gives its place to others.
const awayAfter = 10 * time.Millisecond

// A Place is what one call has of the places of its cache and of those of its node. While the call
// waits for another one it has none: so no two calls wait for each other's. It may be used
// concurrently; a nil Place is of a call that is not bounded.
type Slot struct {
	life        context.Context // of the call
	cache, node claim
	urgent      atomic.Bool // others wait for the call, or it has begun

	mu    sync.Mutex
	has   bool          // guarded by mu
	over  bool          // guarded by mu; the call has returned
	away  int           // guarded by mu; parts of the call that wait for others
	comes chan struct{} // guarded by mu; closed when the call has a place again, or its time is up; nil: it asks for none
}

// NewPlace returns the place of a call, which has yet to take it. The call's context is life. Nil:
// nothing bounds the call.
func NewSlot(life context.Context, cache, node *Semaphore) *Slot {
	if cache == nil && node == nil {
		return nil
	}
	return &Slot{life: life, cache: claim{of: cache}, node: claim{of: node}}
}

// Try takes the place if it is free.
func (p *Slot) Try() bool {
	if p == nil {
		return true
	}
	if !p.cache.of.try() {
		return false
	}
	if !p.node.of.try() {
		p.cache.of.give()
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.has = true
	return true
}

// Hurry has the call go before those that nobody waits for, also when it waits already: another call
// needs it.
func (p *Slot) Hurry() {
	if p != nil && !p.urgent.Swap(true) {
		p.cache.hurry()
		p.node.hurry()
	}
}

// Take waits for the place until the call's context ends.
func (p *Slot) Take() error {
	if err := p.cache.take(p.life, &p.urgent); err != nil {
		return err
	}
	// That of the node comes last: a call that has it waits for no other place.
	if err := p.node.take(p.life, &p.urgent); err != nil {
		p.cache.of.give()
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.has = !p.over && p.away <= 0; !p.has {
		p.give()
	}
	return nil
}

func (p *Slot) give() {
	p.node.of.give()
	p.cache.of.give()
}

// Free gives the place back for good. Only the first call counts.
func (p *Slot) Free() {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.over = true
	p.letGoLocked()
}

func (p *Slot) letGoLocked() {
	if p.has {
		p.has = false
		p.give()
	}
}

// Away is called when the call, or a part of it, begins to wait for another one, and what it
// returns when that is over. If it takes long others have the place meanwhile, and the call waits
// for it again, however short its part was to wait: what it does next needs the place.
func (p *Slot) Away() (back func()) {
	if p == nil {
		return func() {}
	}
	timer := time.AfterFunc(awayAfter, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.away++; p.away > 0 {
			p.letGoLocked()
		}
	})
	return func() {
		if !timer.Stop() { // it has gone away, or is about to
			p.back()
		}
	}
}

func (p *Slot) back() {
	p.Hurry()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.away--
	for !p.has && !p.over && p.away <= 0 && p.life.Err() == nil {
		if comes := p.comes; comes != nil { // another part of the call asks
			p.mu.Unlock()
			<-comes
			p.mu.Lock()
			continue
		}
		p.comes = make(chan struct{})
		p.mu.Unlock()
		_ = p.Take() // else the call's time is up
		p.mu.Lock()
		close(p.comes)
		p.comes = nil
	}
}
