package clientconn

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/front/internal/backend"
)

// This file batches pipelined requests. A write, or a read of a key on another
// member, takes a round trip, so executing a pipeline one request at a time would
// be slow.
//
// Consecutive reads, unconditional writes of different keys, or updates of one kind (see
// updates.go) are queued and then executed together. The queue is executed before any other
// request, and before the connection waits for more input. A client therefore
// receives its replies in order, and sees its own writes as if the requests had run
// one at a time. The keys of one batch are read or written in no particular order.
//
// Keys in the local store or the near cache are faster to read one at a time. Each
// connection times a sample of its reads to decide whether to queue them.

const (
	maxQueuedGets  = 64
	maxQueuedSets  = 256
	sampleInterval = 16 // number of unbatched reads per timed read

	// If n reads take longer than minRemoteLatency + n*maxLocalReadTime, they are
	// assumed to have used the network.
	minRemoteLatency = 10 * time.Microsecond
	maxLocalReadTime = time.Microsecond
)

// A GetReplier writes the reply for the result of a read.
type GetReplier interface {
	ReplyToGet(key string, it backend.Item, found bool, err error)
}

// A pipeline holds the queued reads, writes or updates of a connection, but only one of
// these at a time.
type pipeline struct {
	db *backend.DB

	gets    []string
	replier GetReplier
	reads   int  // number of unbatched reads in pipelines
	remote  bool // whether the last timed read seemed to use the network

	sets    []queuedSet
	setKeys map[string]bool

	updates    []queuedUpdate
	updateKind UpdateKind
}

// A queuedSet is an unconditional write that has been parsed but not executed.
type queuedSet struct {
	key   string
	item  backend.Item // its value points into the connection's read buffer
	ttl   time.Duration
	reply func(error)
	err   error
}

// observe updates p.remote, given a number of reads and their start time.
func (p *pipeline) observe(reads int, start time.Time) {
	p.remote = time.Since(start) > minRemoteLatency+time.Duration(reads)*maxLocalReadTime
}

// Get reads key and passes the result to replier, either now or as part of a
// batch. The caller must call RunQueued before it executes a request without
// Get, Set or Update, writes a reply directly, or switches to another db.
func (c *Conn) Get(db *backend.DB, key string, replier GetReplier) {
	p := &c.pipeline
	if len(p.sets) > 0 || len(p.updates) > 0 || len(p.gets) == maxQueuedGets {
		c.RunQueued()
	}
	pipelined := c.from < c.to
	if len(p.gets) > 0 || (pipelined && p.remote) {
		p.db = db
		p.replier = replier
		p.gets = append(p.gets, key)
		return
	}
	var start time.Time
	if pipelined {
		p.reads++
		if p.reads%sampleInterval == 1 {
			start = time.Now()
		}
	}
	it, found, err := c.fetchItem(db, key)
	if !start.IsZero() {
		p.observe(1, start)
	}
	replier.ReplyToGet(key, it, found, err)
}

// fetchItem reads key and reserves space for its value.
func (c *Conn) fetchItem(db *backend.DB, key string) (it backend.Item, found bool, err error) {
	it, err = Fetch(c, func() (it backend.Item, _ int, err error) {
		it, found, err = db.Get(c.Manager.Ctx, key)
		return it, len(it.Value), err
	})
	return it, found && err == nil, err
}

// FetchItems reads keys and reserves space for the reply; see Fetch.
func (c *Conn) FetchItems(ctx context.Context, db *backend.DB, keys []string) (map[string]backend.Item, error) {
	return Fetch(c, func() (map[string]backend.Item, int, error) {
		items, err := db.GetMany(ctx, keys)
		return items, ReplySize(keys, items), err
	})
}

// ReplySize returns the approximate memory in bytes that a read of keys holds
// until its reply has been sent.
func ReplySize(keys []string, items map[string]backend.Item) (size int) {
	const keyOverhead = 128
	for _, key := range keys {
		size += keyOverhead + len(key) + len(items[key].Value)
	}
	return size
}

// Set writes an item unconditionally and passes the result to reply, either now
// or as part of a batch. The caller must call RunQueued as described for Get,
// and must not modify the value until reply has been called.
func (c *Conn) Set(db *backend.DB, key string, it backend.Item, life backend.Lifetime, reply func(error)) {
	p := &c.pipeline
	canQueue := !life.Expired && life.Deadline.IsZero()
	if !canQueue || len(p.gets) > 0 || len(p.updates) > 0 || p.setKeys[key] || len(p.sets) == maxQueuedSets {
		c.RunQueued()
	}
	if !canQueue || (len(p.sets) == 0 && c.from == c.to) {
		reply(db.Set(c.Manager.Ctx, key, it, life))
		return
	}
	if p.setKeys == nil {
		p.setKeys = make(map[string]bool)
	}
	p.db = db
	p.setKeys[key] = true
	p.sets = append(p.sets, queuedSet{key: key, item: it, ttl: life.TTL, reply: reply})
}

// RunQueued executes the queued requests and appends their replies.
func (c *Conn) RunQueued() {
	switch p := &c.pipeline; {
	case len(p.gets) > 0:
		c.runGets()
	case len(p.sets) > 0:
		p.runSets(c.Manager.Ctx)
	case len(p.updates) > 0:
		c.runUpdates()
	}
}

func (c *Conn) runGets() {
	p := &c.pipeline
	keys := p.gets
	p.gets = keys[:0]
	defer clear(keys)
	start := time.Now()
	items, err := p.db.GetMany(c.Manager.Ctx, keys)
	p.observe(len(keys), start)
	if size := ReplySize(keys, items); size > MaxSmallBuffer {
		if !c.Manager.tryAcquireSpare(size) { // Drop the batch and read one key at a time.
			for _, key := range keys {
				it, found, err := c.fetchItem(p.db, key)
				p.replier.ReplyToGet(key, it, found, err)
				c.finishReply()
			}
			return
		}
		defer c.Manager.releaseSpare(size)
	}
	for _, key := range keys {
		it, found := items[key]
		p.replier.ReplyToGet(key, it, found, backend.KeyError(err, key))
	}
	c.finishReply()
}

func (p *pipeline) runSets(ctx context.Context) {
	sets := p.sets
	p.sets = sets[:0]
	clear(p.setKeys)
	// SetMany takes one TTL, so writes with different TTLs need separate calls.
	byTTL := make(map[time.Duration][]*queuedSet)
	for i := range sets {
		byTTL[sets[i].ttl] = append(byTTL[sets[i].ttl], &sets[i])
	}
	var wg sync.WaitGroup
	for ttl, sameTTL := range byTTL {
		if ttl != sets[0].ttl {
			wg.Go(func() { p.setAll(ctx, sameTTL) })
		}
	}
	p.setAll(ctx, byTTL[sets[0].ttl])
	wg.Wait()
	for i := range sets {
		sets[i].reply(sets[i].err)
	}
	clear(sets)
}

// setAll executes writes of different keys with the same TTL, and stores the
// result of each write in its err field.
func (p *pipeline) setAll(ctx context.Context, sets []*queuedSet) {
	defer func() {
		if r := recover(); r != nil { // a panic must not end the host program
			for _, set := range sets {
				set.err = fmt.Errorf("panic in pipelined write: %v", r)
			}
		}
	}()
	items := make(map[string]backend.Item, len(sets))
	for _, set := range sets {
		items[set.key] = set.item
	}
	failed := p.db.SetMany(ctx, items, sets[0].ttl)
	for _, set := range sets {
		set.err = failed[set.key]
	}
}
