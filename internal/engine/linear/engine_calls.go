package linear

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/store"
)

// What callers ask for, as read.Reader and replication.Writer have it for other caches.

// keysAtOnce is how many keys of one call are asked for, or written, at a time.
const keysAtOnce = 1024

// each calls f for so many places.
func each(count int, f func(i int)) {
	if count == 1 {
		f(0)
		return
	}
	turns := make(chan struct{}, keysAtOnce)
	var wait sync.WaitGroup
	for i := range count {
		turns <- struct{}{}
		wait.Go(func() {
			defer func() { <-turns }()
			f(i)
		})
	}
	wait.Wait()
}

// A loader makes the value of a key.
type loader func(ctx context.Context, key string) protocol.Loaded

// Find reads a key. If load is set, one of the callers that request a missing key
// loads it. The last parameter is unused, because only one load runs at a time.
func (s *Engine) Find(ctx context.Context, ns *store.Namespace, key string, load bool, _ time.Duration) read.Result {
	began := time.Now()
	return s.find(ctx, ns, key, load, func(loading context.Context, key string) protocol.Loaded {
		return s.Loader.Begin(loading, ns, key)[0].Wait(loading, ctx, began)
	})
}

// FindMany is Find for several keys. The loader gets those together that have no value.
func (s *Engine) FindMany(ctx context.Context, ns *store.Namespace, keys []string, mayLoad bool) []read.Result {
	began := time.Now()
	results := make([]read.Result, len(keys))
	b := &batch{open: len(keys), wanted: make(map[string]chan load.Pending), load: func(keys ...string) []load.Pending {
		return s.Loader.Begin(ctx, ns, keys...)
	}}
	each(len(keys), func(i int) {
		leave := sync.OnceFunc(b.leave)
		defer leave()
		results[i] = s.find(ctx, ns, keys[i], mayLoad, func(loading context.Context, key string) protocol.Loaded {
			return b.add(key, leave).Wait(loading, ctx, began)
		})
	})
	return results
}

func (s *Engine) find(ctx context.Context, ns *store.Namespace, key string, load bool, make loader) read.Result {
	if load {
		chain := peer.ChainOf(ctx)
		if chain.Has(ns.Keyspace, key) { // a loader asks for the key that it loads
			r := s.find(ctx, ns, key, false, nil)
			if r.Err == nil && !r.Found {
				r.Err = protocol.ErrLoadCycle
			}
			return r
		}
		defer chain.Waits()()
	}
	var made Loader
	var loaded protocol.Loaded // set before Get returns what was loaded
	if load {
		made = func(ctx context.Context) (protocol.LinearEntry, error) {
			face := ns.Loader()
			l := make(ctx, key)
			if l.Err != nil && (face == nil || face.Life.Err() != nil) {
				l.Err = protocol.ErrClosed // others have a loader still
			}
			loaded = l
			return s.cellOf(ns, key, &l)
		}
	}
	got, err := s.begin().Get(ctx, protocol.Name{Cache: ns.Name, Key: key}, made)
	if err != nil {
		face := ns.Registration.Load() // nil: the cache was closed meanwhile
		if load && face != nil && face.Direct && errors.Is(err, protocol.ErrUnavailable) && !errors.Is(err, protocol.ErrLoad) {
			return s.Reader.LoadAgain(ctx, ns, key, 0)
		}
		return read.Result{Err: err}
	}
	r := read.Result{Found: got.Found, Own: got.Own, Loaded: got.Loaded, Entry: s.entryOf(&got.LinearEntry)}
	switch {
	case got.Loaded && got.Found:
		r.Decoded = loaded.Decoded
	case got.Own && got.Tag == codec.BytesID: // a caller may write into it
		r.Entry.Value = bytes.Clone(got.Value)
	}
	return r
}

// cellOf returns what is kept of a load.
func (s *Engine) cellOf(ns *store.Namespace, key string, l *protocol.Loaded) (c protocol.LinearEntry, err error) {
	c = protocol.LinearEntry{Tag: l.Tag, Value: l.Value, Left: min(l.Ttl, protocol.MaxTTL)}
	switch {
	case l.Err != nil:
		return c, l.Err
	case l.Absent:
		c.Flags = protocol.FlagNegative
	case s.Memory.CheckWrite(l.Value) != nil:
		ns.Count.LoadsTooLarge.Add(1)
		c.Flags, c.Left = protocol.FlagPassing, 0
	case l.Ttl < 0:
		c.Flags, c.Left = protocol.FlagPassing, 0
	}
	return c, nil
}

func (s *Engine) entryOf(c *protocol.LinearEntry) protocol.Entry {
	e := protocol.Entry{Order: version.Order{Load: c.Version(), Write: c.Version()}, Flags: c.Flags & protocol.FlagNegative, Tag: c.Tag, Value: c.Value}
	if c.Left != 0 {
		e.Expires = s.Local.Clock.Elapsed() + c.Left
	}
	return e
}

// gatherTime is how long keys of one call that are to be loaded wait for others.
const gatherTime = 2 * time.Millisecond

// A batch gathers the keys that one call has to load.
type batch struct {
	load func(keys ...string) []load.Pending

	mu     sync.Mutex
	open   int                          // guarded by mu; keys of the call that may come to be loaded
	wanted map[string]chan load.Pending // guarded by mu; those that wait for it
}

// add adds a key to the batch and returns its load, once the batch has begun. leave
// records that the batch no longer has to wait for the key.
func (b *batch) add(key string, leave func()) load.Pending {
	made := make(chan load.Pending, 1)
	b.mu.Lock()
	if b.wanted[key] != nil { // the call has the key twice
		b.mu.Unlock()
		return b.load(key)[0]
	}
	b.wanted[key] = made
	first := len(b.wanted) == 1
	b.mu.Unlock()
	if first {
		time.AfterFunc(gatherTime, b.begin)
	}
	leave()
	return <-made
}

// leave notes that a key has a value, or waits to be loaded.
func (b *batch) leave() {
	b.mu.Lock()
	b.open--
	complete := b.open == 0
	b.mu.Unlock()
	if complete {
		time.AfterFunc(0, b.begin) // who leaves does not wait for the loads of others
	}
}

// begin loads the keys that wait for it.
func (b *batch) begin() {
	b.mu.Lock()
	wanted := b.wanted
	b.wanted = make(map[string]chan load.Pending)
	b.mu.Unlock()
	if len(wanted) == 0 {
		return
	}
	keys := make([]string, 0, len(wanted))
	for key := range wanted {
		keys = append(keys, key)
	}
	for i, loaded := range b.load(keys...) {
		wanted[keys[i]] <- loaded
	}
}

// Write has writes decided by the primaries of their keys, and sets their outcomes.
func (s *Engine) Write(ctx context.Context, ns *store.Namespace, writes []*replication.Write) {
	began, l := s.Local.Clock.Elapsed(), s.begin()
	each(len(writes), func(i int) {
		w := writes[i]
		q := &protocol.Change{Cond: w.Cond, Base: w.Base, KeepTTL: w.KeepTTL, LinearEntry: protocol.LinearEntry{
			Name: protocol.Name{Cache: ns.Name, Key: w.Key}, Op: w.Op, Flags: w.Flags, Tag: w.Tag, Value: w.Value, Left: min(w.Ttl, protocol.MaxTTL),
		}}
		if w.Flags == 0 && ns.CanLoad() {
			q.Flags = protocol.FlagEvictable
		}
		v, err := l.Change(ctx, q)
		w.End(v.V, err)
	})
	replication.Count(ns, s.Local.Clock.Elapsed()-began, writes)
}

// Clear deletes all keys that a cache has now.
func (s *Engine) Clear(ctx context.Context, ns *store.Namespace) error {
	return s.begin().Clear(ctx, ns.Name)
}

// Count returns how many keys of a cache have a value.
func (s *Engine) Count(ctx context.Context, ns *store.Namespace) (int, error) {
	return s.begin().Count(ctx, ns.Name)
}

// Scan returns keys of a cache that have a value, in their order from a place on, and the place to go on from; zero:
// that was all.
func (s *Engine) Scan(ctx context.Context, ns *store.Namespace, from protocol.Cursor, most int, values bool) ([]read.Found, protocol.Cursor, error) {
	cells, next, err := s.begin().Scan(ctx, ns.Name, from, most, values)
	found := make([]read.Found, len(cells))
	for i := range cells {
		found[i].Cursor = protocol.Cursor{Hash: ring.Hash(ns.Keyspace, cells[i].Key), Key: cells[i].Key}
		if values {
			found[i].Entry = s.entryOf(&cells[i])
		}
	}
	return found, next, err
}

// Held returns what this node holds of a cache.
func (s *Engine) Held(cache string) (held bytestore.SpaceStats) {
	if l := s.held.Load(); l != nil {
		a := l.Account(cache)
		held = bytestore.SpaceStats{Entries: a.Entries.Load(), Bytes: a.Bytes.Load(), MaxBytes: s.limitOf(cache), Evictions: uint64(a.Evictions.Load())}
	}
	return held
}
