package front

import (
	"errors"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// This file batches pipelined writes. A write takes a round trip to each owner of
// its key, so executing a pipeline one command at a time would be slow.
//
// Consecutive unconditional writes of different keys are queued and then executed
// together. The queue is executed before any other command, and before the
// connection waits for more input. A client therefore receives its replies in
// order, and sees the same results as if the commands had run one at a time. Other
// clients may see the keys of one batch change in any order.

// maxQueuedSets is the maximum number of writes in one batch.
const maxQueuedSets = 256

// A queuedSet is an unconditional write that has been parsed but not executed.
type queuedSet struct {
	key   string
	item  Item // its value points into the connection's read buffer
	ttl   time.Duration
	reply func(c *conn, err error) // writes the reply for the result of the write
	err   error
}

// A setQueue holds the queued writes of a connection.
type setQueue struct {
	sets []queuedSet
	keys map[string]bool // keys of the queued writes
}

// queueSet queues an unconditional write, and reports whether it did. It declines
// if the write is not part of a pipeline, has already expired, or has an
// absolute expiry time. In that case all earlier queued writes have been
// executed, and the caller must execute this write itself.
func (c *conn) queueSet(key string, it Item, life lifetime, reply func(c *conn, err error)) bool {
	q := &c.setQueue
	canQueue := !life.expired && life.deadline.IsZero()
	if !canQueue || q.keys[key] || len(q.sets) == maxQueuedSets {
		c.runQueuedSets()
	}
	if !canQueue || len(q.sets) == 0 && c.from == c.to {
		return false
	}
	if q.keys == nil {
		q.keys = make(map[string]bool)
	}
	q.keys[key], q.sets = true, append(q.sets, queuedSet{key: key, item: it, ttl: life.ttl, reply: reply})
	return true
}

// runQueuedSets executes the queued writes and appends their replies.
func (c *conn) runQueuedSets() {
	q := &c.setQueue
	sets := q.sets
	if len(sets) == 0 {
		return
	}
	q.sets = sets[:0]
	clear(q.keys)
	// SetMany takes one TTL, so writes with different TTLs need separate calls.
	byTTL := make(map[time.Duration][]*queuedSet)
	for i := range sets {
		byTTL[sets[i].ttl] = append(byTTL[sets[i].ttl], &sets[i])
	}
	var wg sync.WaitGroup
	for ttl, group := range byTTL {
		if ttl != sets[0].ttl {
			wg.Go(func() { c.server.setAll(group) })
		}
	}
	c.server.setAll(byTTL[sets[0].ttl])
	wg.Wait()
	for i := range sets {
		sets[i].reply(c, sets[i].err)
	}
	clear(sets)
}

// setAll executes writes of different keys with the same TTL, and stores the
// result of each write in its err field.
func (s *Server) setAll(sets []*queuedSet) {
	items := make(map[string]Item, len(sets))
	for _, set := range sets {
		items[set.key] = set.item
	}
	err := s.Cache.SetMany(s.state.ctx, items, peercache.WithTTL(sets[0].ttl))
	keysErr, perKey := errors.AsType[*peercache.KeysError](err)
	for _, set := range sets {
		if set.err = err; perKey {
			set.err = keysErr.Errs[set.key]
		}
		set.err = ignorePartialWrite(set.err)
		s.state.accesses.forget(set.key)
	}
}
