package bytestore

import "sync"

// A charge is one Apply that takes memory for an entry which is not in place yet. Many of them together may have taken
// all that there is, and nothing can be evicted:
//
//  1. Eight callers store an entry of a quarter of the bound each. 2. Four have charged for theirs, and copy them.
//  3. The others find the store empty, and no room in it.
//
// So all share a lock. One that finds no room gives back what it has charged, and takes the lock for itself: then all
// other entries are in place and can be evicted, and an entry without room is too large.
type reservation struct {
	mu        *sync.RWMutex // nil: it has not begun; taken before all other locks
	exclusive bool
}

func (c *reservation) begin(mu *sync.RWMutex) {
	if c.mu == nil {
		mu.RLock()
		c.mu = mu
	}
}

// again waits until there is no other charge, and returns false if there was none already. The caller has given back
// what it had charged.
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
