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
type charge struct {
	shared *sync.RWMutex // nil: it has not begun; taken before all other locks
	alone  bool
}

func (c *charge) begin(shared *sync.RWMutex) {
	if c.shared == nil {
		shared.RLock()
		c.shared = shared
	}
}

// again waits until there is no other charge, and returns false if there was none already. The caller has given back
// what it had charged.
func (c *charge) again() bool {
	if c.alone {
		return false
	}
	c.shared.RUnlock()
	c.shared.Lock()
	c.alone = true
	return true
}

func (c *charge) end() {
	switch {
	case c.alone:
		c.shared.Unlock()
	case c.shared != nil:
		c.shared.RUnlock()
	}
}
