package promises

import (
	"slices"
	"sync"
	"time"
)

// abandonedFor is how long a write that has failed may still take effect; see
// "Abandoned writes" in docs/CONSISTENCY.md.
const abandonedFor = 2500 * time.Millisecond

// A change is one write of one or more keys. The change of a row starts with the
// commit in the database, and ends when the cache has been invalidated.
type change struct {
	removal      bool
	start        time.Time
	end          time.Time // zero while the call runs
	acknowledged bool
}

func (c *change) endedBefore(t time.Time) bool { return !c.end.IsZero() && c.end.Before(t) }

func (c *change) acknowledgedBefore(t time.Time) bool { return c.acknowledged && c.endedBefore(t) }

// A history records the changes of all keys. The version of a value is the
// position of its change in the list of its key, counted from 1. A row that has
// never changed has version 0. A history is safe for concurrent use.
type history struct {
	mu      sync.Mutex
	changes map[string][]*change
}

// begin records the start of a change, and returns the new version of each key.
func (h *history) begin(c *change, keys []string) map[string]int {
	h.mu.Lock()
	defer h.mu.Unlock()
	c.start = time.Now()
	versions := make(map[string]int)
	for _, key := range keys {
		h.changes[key] = append(h.changes[key], c)
		versions[key] = len(h.changes[key])
	}
	return versions
}

// finish records the outcome of a change.
func (h *history) finish(c *change, acknowledged bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c.acknowledged = acknowledged
	c.end = time.Now()
	if !acknowledged {
		c.end = c.end.Add(abandonedFor)
	}
}

// without returns the history of one key, in which the lost changes were never
// acknowledged.
func (h *history) without(key string, lost []*change) *history {
	h.mu.Lock()
	defer h.mu.Unlock()
	var changes []*change
	for _, c := range h.changes[key] {
		clone := *c
		clone.acknowledged = c.acknowledged && !slices.Contains(lost, c)
		changes = append(changes, &clone)
	}
	return &history{changes: map[string][]*change{key: changes}}
}

// latest returns the version of a row in the database.
func (h *history) latest(key string) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.changes[key])
}

// isStaleRow reports whether a newer version of a row had been committed, and
// the cache invalidated, before a read started.
func (h *history) isStaleRow(key string, version int, read time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.changes[key][version:], func(c *change) bool { return c.acknowledgedBefore(read) })
}

// isStaleSession reports whether a version of a session had been replaced or
// removed before a read started.
func (h *history) isStaleSession(key string, version int, read time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return isReplaced(h.changes[key][version-1], h.changes[key], read)
}

// mayBeAbsent reports whether a read may find no session, because no write of the
// session had been acknowledged, or because of a removal.
func (h *history) mayBeAbsent(key string, read time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	changes := h.changes[key]
	if !slices.ContainsFunc(changes, func(c *change) bool { return c.acknowledgedBefore(read) }) {
		return true
	}
	return slices.ContainsFunc(changes, func(c *change) bool { return c.removal && !isReplaced(c, changes, read) })
}

// counterRange returns the values that a read of a counter may find. An increment
// may count or not if it has failed, or if it overlaps the read or a removal.
func (h *history) counterRange(key string, read time.Time) (low, high int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	removals := slices.DeleteFunc(slices.Clone(h.changes[key]), func(c *change) bool { return !c.removal })
	for _, c := range h.changes[key] {
		if c.removal || isReplaced(c, removals, read) {
			continue
		}
		high++
		mayBeRemoved := slices.ContainsFunc(removals, func(r *change) bool { return !r.endedBefore(c.start) })
		if c.acknowledgedBefore(read) && !mayBeRemoved {
			low++
		}
	}
	return low, high
}

// isReplaced reports whether one of the changes started after old had ended, and
// was acknowledged before a read started.
func isReplaced(old *change, changes []*change, read time.Time) bool {
	return slices.ContainsFunc(changes, func(c *change) bool {
		return old.endedBefore(c.start) && c.acknowledgedBefore(read)
	})
}
