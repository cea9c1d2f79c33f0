package linear

import (
	"math/bits"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file evicts reloadable entries with S3-FIFO (Yang et al., SOSP 2023),
// the policy that package bytestore uses for Available caches. A new key enters
// its cache's small queue, and moves to the main queue if it is read before it
// reaches the front. The main queue is a CLOCK. A key that is loaded again soon
// after its eviction enters the main queue directly.

// slotOverhead is the approximate memory used by a slot and its share of the
// ghost table, in bytes.
const slotOverhead = 88

// A slot is the position of an evictable key in the eviction order. Successive
// entries of the key share one slot.
type slot struct {
	key  protocol.CacheKey
	read atomic.Bool // whether the key was read since eviction last examined it

	// The fields below are guarded by evictor.mu.
	queue      *slotQueue // nil once the slot has been removed
	prev, next *slot
	queuedAt   uint64 // value of evictor.sequence when the slot was queued
}

// markRead records a read of the slot's key. s may be nil.
func (s *slot) markRead() {
	if s != nil && !s.read.Load() {
		s.read.Store(true)
	}
}

// A slotQueue is a doubly linked FIFO queue.
type slotQueue struct {
	front, back *slot
	count       int
}

// An evictionOrder holds the S3-FIFO state of one cache. It is guarded by
// evictor.mu.
type evictionOrder struct {
	small, main slotQueue
	// ghosts is a direct-mapped table of the hashes of evicted keys.
	ghosts []uint32
}

// ghost returns the key's element of the ghost table, and the value that marks
// the key as evicted. It grows the table with the cache.
func (o *evictionOrder) ghost(key string) (element *uint32, mark uint32) {
	if count := o.small.count + o.main.count; len(o.ghosts) <= count/2 {
		o.ghosts = make([]uint32, 1<<bits.Len(uint(count)))
	}
	hash := ring.Hash(0, key)
	return &o.ghosts[hash%uint64(len(o.ghosts))], uint32(hash>>32) | 1
}

// front returns the next slot to examine, or nil if the queues are empty.
func (o *evictionOrder) front() *slot {
	if o.small.count > o.main.count/9 {
		return o.small.front
	}
	return o.main.front
}

// An evictor orders the evictable keys of all caches. It is safe for concurrent
// use.
type evictor struct {
	mu       sync.Mutex // may be acquired while a shard's mu is held
	sequence uint64     // number of times that a slot has been queued
	orders   map[string]*evictionOrder
}

// add returns a new, queued slot for a key.
func (ev *evictor) add(key protocol.CacheKey) *slot {
	ev.mu.Lock()
	defer ev.mu.Unlock()
	o := ev.orders[key.Cache]
	if o == nil {
		o = new(evictionOrder)
		ev.orders[key.Cache] = o
	}
	s, q := &slot{key: key}, &o.small
	if o.ghosts != nil {
		if element, mark := o.ghost(key.Key); *element == mark {
			q = &o.main
		}
	}
	ev.pushLocked(q, s)
	return s
}

func (ev *evictor) pushLocked(q *slotQueue, s *slot) {
	ev.sequence++
	s.queue, s.prev, s.queuedAt = q, q.back, ev.sequence
	if q.back != nil {
		q.back.next = s
	} else {
		q.front = s
	}
	q.back = s
	q.count++
}

// unlink removes s from its queue. evictor.mu must be held.
func (s *slot) unlink() {
	q := s.queue
	if s.prev != nil {
		s.prev.next = s.next
	} else {
		q.front = s.next
	}
	if s.next != nil {
		s.next.prev = s.prev
	} else {
		q.back = s.prev
	}
	q.count--
	s.queue, s.prev, s.next = nil, nil, nil
}

// remove removes a slot, which may be nil or already removed. If evicted is
// set, the key is recorded in the ghost table.
func (ev *evictor) remove(s *slot, evicted bool) {
	if s == nil {
		return
	}
	ev.mu.Lock()
	defer ev.mu.Unlock()
	if s.queue == nil {
		return
	}
	o := ev.orders[s.key.Cache]
	if s.unlink(); o.front() == nil {
		delete(ev.orders, s.key.Cache)
	} else if evicted {
		element, mark := o.ghost(s.key.Key)
		*element = mark
	}
}

// next returns the next eviction candidate of a cache, or nil if there is none.
// If cache is empty, next chooses the longest-queued candidate of all caches.
// The slot moves to the back of its main queue, where it stays unless the
// caller removes it.
func (ev *evictor) next(cache string) (s *slot) {
	ev.mu.Lock()
	defer ev.mu.Unlock()
	if cache == "" {
		for _, o := range ev.orders {
			if front := o.front(); s == nil || front.queuedAt < s.queuedAt {
				s = front
			}
		}
	} else if o := ev.orders[cache]; o != nil {
		s = o.front()
	}
	if s != nil {
		s.unlink()
		ev.pushLocked(&ev.orders[s.key.Cache].main, s)
	}
	return s
}

// evictFor evicts reloadable entries until a cache has room for the given
// number of extra bytes, or until no such entries remain. If cache is empty,
// only the node's capacity applies.
func (l *Caches) evictFor(cache string, extra int64) {
	count := l.evictable.Load()
	for step := range 3 * count {
		nodeFull, cacheFull := l.isFull(cache, extra)
		from := cache
		if !cacheFull {
			if !nodeFull {
				return
			}
			from = ""
		}
		s := l.evictor.next(from)
		if s == nil {
			return
		}
		// Ignore reads after two passes, so that concurrent readers cannot
		// prevent eviction.
		l.examine(s, step >= 2*count)
	}
}

// yieldMemory examines the given number of bytes of reloadable entries, and
// evicts the entries that have not been read. It is called with the number of
// bytes that Available caches have evicted, so that unread entries age at the
// same rate in both engines.
func (l *Caches) yieldMemory(bytes int64) {
	for count := l.evictable.Load(); count > 0 && bytes > 0; count-- {
		s := l.evictor.next("")
		if s == nil {
			return
		}
		bytes -= l.examine(s, false)
	}
}

// examine evicts the entry of a slot, unless the entry has been read since it
// was last examined and force is false. It returns the size of the entry.
//
// It skips keys that are locked by a write. If that write is rolled back, the
// previous value reappears, so the value must stay where Clear can find it.
func (l *Caches) examine(s *slot, force bool) (size int64) {
	sh := &l.shards[shardOf(s.key)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	e := sh.entries[s.key]
	switch {
	case e == nil || e.slot != s:
		l.evictor.remove(s, false) // The entry belongs to an orphaned shard.
		return 0
	case e.pending() || sh.keyLocks[s.key] != nil:
	case s.read.Swap(false) && !force:
		// Near cache hits do not mark the slot. Drop the near copy, so that the
		// next read comes here and marks the slot again.
		l.OnInvalidate(s.key)
	default:
		l.evictor.remove(s, true)
		l.evict(sh, e)
		l.Usage(e.Cache).Evictions.Add(1)
	}
	return e.size()
}
