package linear

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A shard is what this member holds of one.
type shard struct {
	mu sync.RWMutex // guards all below. It is held for a moment, and no other lock is taken under it

	epoch      uint64 // by which the member goes here
	generation uint64
	owned      bool // by that epoch

	cells  map[protocol.Name]*cell
	evicts bool                   // something may be missing that others have, since it was evicted here or where a copy is from
	floor  protocol.LinearVersion // the latest that was evicted here
	since  uint64                 // from which epoch on all writes have come here; 0: it is not held
	filled bool                   // those before are here as well
	away   bool                   // they are not, and the members that have them may live and do not answer
	silent []string               // those members, as far as they are known

	former map[protocol.Name]*cell // what was held until the epoch until, for those that lack it
	until  uint64                  // 0: nothing is kept. That a shard was empty is kept, too

	top uint64 // the greatest version's time so far
	operations
	flights map[protocol.Name]*flight // loads of keys that have no value, where this member is the primary
	loads   map[uint64]*flight        // the same by number, with those of keys that were written since
	turns   map[protocol.Name]*turn
	due     time.Duration // when something is to be looked at; 0: nothing is
	soonest *earliest     // of all shards
}

// A cell is what is held of a key. It is immutable.
type cell struct {
	protocol.LinearEntry
	expires time.Duration // on this node's clock; 0: never
	at      time.Duration // when it came

	// before is what there was before a cell that is pending here, where this member decided it: what
	// there is until all have the new one. Nil: nothing.
	before *cell
	own    bool
	final  bool // it cannot be undone
}

func (c *cell) pending() bool { return c.Flags&protocol.FlagPending != 0 }

func (c *cell) evictable() bool { return c.Flags&protocol.FlagEvictable != 0 }

func (c *cell) expired(now time.Duration) bool { return c.expires != 0 && now >= c.expires }

// cellBytes is about what a cell takes beside key and value.
const cellBytes = 250

func (c *cell) size() int64 { return int64(cellBytes + len(c.Key) + len(c.Value)) }

// epochIn returns the epoch by which the member goes here; 0: it is of another generation. The caller holds mu.
func (sh *shard) epochIn(generation uint64) uint64 {
	if sh.generation != generation {
		return 0
	}
	return sh.epoch
}

// put puts a cell in the place of what is held of its key, unless that is later. If a later one may have been evicted
// here, this one counts as evicted, too. The caller holds mu.
func (l *Caches) put(sh *shard, c *cell) {
	sh.remember(c.Op, trace{v: c.Stamp.V, done: !c.pending(), at: c.at})
	was := sh.cells[c.Name]
	if was != nil && c.Stamp.Compare(was.Stamp) <= 0 || was == nil && c.evictable() && c.Stamp.Compare(sh.floor) <= 0 {
		return
	}
	if was != nil && was.pending() && c.confirms(was) {
		sh.remember(was.Op, trace{v: was.Stamp.V, done: true, at: c.at})
	}
	if sh.cells == nil {
		sh.cells = make(map[protocol.Name]*cell)
	}
	sh.cells[c.Name] = c
	sh.top = max(sh.top, c.Stamp.V.Time)
	l.count(c, 1)
	if was != nil {
		l.count(was, -1)
	}
	sh.plan(c)
	l.Wrote(c.Name)
}

// plan has the sweeper look at a cell when its time comes.
func (sh *shard) plan(c *cell) {
	due := c.expires
	switch {
	case c.pending():
		due = c.at + callTime
	case !c.IsValue() && c.Flags&protocol.FlagNegative == 0:
		due = c.at + rememberTime
	}
	if due != 0 {
		sh.wake(due)
	}
}

// wake has the sweeper look at the shard at a time. The caller holds mu.
func (sh *shard) wake(due time.Duration) {
	if sh.due == 0 || due < sh.due {
		sh.due = due
		sh.soonest.add(due)
	}
}

// knows reports whether anything is held of a key, if only that it was deleted.
func (sh *shard) knows(n protocol.Name) bool {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return sh.cells[n] != nil
}

// evict drops a cell of which others may have a copy. The caller holds mu.
func (l *Caches) evict(sh *shard, c *cell) {
	sh.evicts = true
	if c.Stamp.Compare(sh.floor) > 0 {
		sh.floor = c.Stamp
	}
	l.drop(sh, c)
	l.Wrote(c.Name) // a Clear would not find its near copy
}

// drop removes a cell. The caller holds mu.
func (l *Caches) drop(sh *shard, c *cell) {
	if sh.cells[c.Name] == c {
		delete(sh.cells, c.Name)
		l.count(c, -1)
	}
}

// settle notes that all that hold a key have a cell. The caller holds mu.
func (sh *shard) settle(n protocol.Name, s protocol.LinearVersion) {
	c := sh.cells[n]
	if c == nil || c.Stamp != s || !c.pending() {
		return
	}
	known := *c
	known.Flags &^= protocol.FlagPending
	known.before, known.own = nil, false
	sh.cells[n] = &known
	sh.plan(&known)
	sh.remember(c.Op, trace{v: s.V, done: true, at: c.at})
}

// A turn lets one at a time decide what becomes of a key.
type turn struct {
	free  chan struct{} // holds a token when no goroutine has it
	wants int           // guarded by shard.mu
}

// enter waits for the turn of a key. leave gives it to the next.
func (sh *shard) enter(ctx context.Context, n protocol.Name) (leave func(), err error) {
	sh.mu.Lock()
	t := sh.queue(n)
	sh.mu.Unlock()
	select {
	case <-t.free:
		return func() { sh.pass(n, t) }, nil
	case <-ctx.Done():
		sh.unqueue(n, t)
		return nil, ctx.Err()
	}
}

// queue notes that one more goroutine wants the turn of a key. The caller holds mu.
func (sh *shard) queue(n protocol.Name) *turn {
	t := sh.turns[n]
	if t == nil {
		if sh.turns == nil {
			sh.turns = make(map[protocol.Name]*turn)
		}
		t = &turn{free: make(chan struct{}, 1)}
		t.free <- struct{}{}
		sh.turns[n] = t
	}
	t.wants++
	return t
}

func (sh *shard) unqueue(n protocol.Name, t *turn) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if t.wants--; t.wants == 0 {
		delete(sh.turns, n)
	}
}

// pass gives the turn of a key to the next.
func (sh *shard) pass(n protocol.Name, t *turn) {
	t.free <- struct{}{}
	sh.unqueue(n, t)
}
