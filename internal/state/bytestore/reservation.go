package bytestore

import "sync"

// A reservation tracks one Apply call that has reserved memory for an entry but
// has not stored the entry yet. Reserved memory cannot be evicted, so
// concurrent calls could fail spuriously:
//
//  1. Eight callers each store an entry that takes a quarter of the memory
//     limit.
//  2. Four of them reserve memory and start copying their values.
//  3. The other four find no free memory and no entries to evict.
//
// To prevent this, every reservation holds Store.reserveMu in shared mode. A
// caller that finds no memory releases its reserved bytes and retries with the
// lock held exclusively. At that point all other entries are stored and can be
// evicted, so an entry that still does not fit is too large.
type reservation struct {
	// mu is nil until begin is called. It must be acquired before any other
	// lock.
	mu        *sync.RWMutex
	exclusive bool
}

func (c *reservation) begin(mu *sync.RWMutex) {
	if c.mu == nil {
		mu.RLock()
		c.mu = mu
	}
}

// upgrade waits for all other reservations to end and acquires the lock
// exclusively. It returns false if the lock was already held exclusively. The
// caller must first release its reserved bytes.
func (c *reservation) upgrade() bool {
	if c.exclusive {
		return false
	}
	c.mu.RUnlock()
	c.mu.Lock()
	c.exclusive = true
	return true
}

func (c *reservation) end() {
	switch {
	case c.exclusive:
		c.mu.Unlock()
	case c.mu != nil:
		c.mu.RUnlock()
	}
}
