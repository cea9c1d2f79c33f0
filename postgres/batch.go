package postgres

import (
	"context"

	"github.com/jackc/pglogrepl"
)

const (
	// maxQueued is the number of transactions, keys and tags at which the queue stops
	// reading the stream. A backlog is thus replayed in batches instead of causing a Clear.
	maxQueued = 10_000
	// maxBatchBytes limits the memory of a batch. A larger transaction causes a Clear.
	maxBatchBytes = 16 << 20
	nameOverhead  = 40 // approximate bytes of a set element, without its text
)

// A batch holds the invalidations of consecutive transactions.
type batch struct {
	end          pglogrepl.LSN // position up to which the stream has been read
	xids         []uint32
	marked       bool      // whether a Sync waits for the batch
	changes      []changes // one for each rule
	items, bytes int       // number and size of the keys and tags
}

// changes are the invalidations of one rule.
type changes struct {
	names       map[string]struct{} // keys or tags
	clearReason string              // why the whole cache must be cleared instead, or ""
}

func newBatch(rules int) *batch { return &batch{changes: make([]changes, rules)} }

func (b *batch) add(rule int, name string) {
	c := &b.changes[rule]
	if _, duplicate := c.names[name]; duplicate || c.clearReason != "" {
		return
	}
	if c.names == nil {
		c.names = make(map[string]struct{})
	}
	c.names[name] = struct{}{}
	b.items++
	b.bytes += len(name) + nameOverhead
}

func (b *batch) clear(rule int, reason string) {
	for name := range b.changes[rule].names {
		b.items--
		b.bytes -= len(name) + nameOverhead
	}
	b.changes[rule] = changes{clearReason: reason}
}

// merge adds a later batch to b, unless the result would be too large.
func (b *batch) merge(later *batch) bool {
	if b.items+later.items+len(b.xids) > maxQueued || b.bytes+later.bytes > maxBatchBytes {
		return false
	}
	b.end = max(b.end, later.end)
	b.xids = append(b.xids, later.xids...)
	b.marked = b.marked || later.marked
	for rule, c := range later.changes {
		if c.clearReason != "" {
			b.clear(rule, c.clearReason)
		}
		for name := range c.names {
			b.add(rule, name)
		}
	}
	return true
}

// A queue passes batches from one sender to one receiver. Its capacity must be 1.
type queue chan *batch

// push merges b into the waiting batch. If that batch is full, push blocks until it has
// been received or ctx is done.
func (q queue) push(ctx context.Context, b *batch) {
	select {
	case waiting := <-q:
		merged := waiting.merge(b)
		q <- waiting
		if merged {
			return
		}
	default:
	}
	select {
	case q <- b:
	case <-ctx.Done():
	}
}
