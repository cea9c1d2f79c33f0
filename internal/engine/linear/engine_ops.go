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

// This file implements the cache operations of Engine. They mirror the methods
// that read.Reader and replication.Writer provide for Available caches.

// maxConcurrentKeys limits how many keys of one batch call are read or written
// concurrently.
const maxConcurrentKeys = 1024

// forEachConcurrently calls f for each index in [0, count), and waits for all
// calls to return. It runs maxConcurrentKeys calls at a time, or more if that is
// necessary to start all calls within the given time. Zero means no time limit.
func forEachConcurrently(count int, within time.Duration, f func(i int)) {
	if count == 1 {
		f(0)
		return
	}
	pacer := load.NewPacer(count, maxConcurrentKeys, within)
	var wg sync.WaitGroup
	for i := range count {
		_, done := pacer.Next()
		wg.Go(func() {
			defer done()
			f(i)
		})
	}
	wg.Wait()
}

// A beginFunc starts the load of a key.
type beginFunc func(key string) load.Pending

// Find reads a key. If o.Load is set and the key is missing, the key is loaded
// by just one of the callers in the cluster that are requesting it.
//
// The last parameter, the time already spent waiting for loads, is unused
// because only one load of a key runs at a time.
func (s *Engine) Find(
	ctx context.Context, ns *store.Namespace, key string, o read.Options, _ time.Duration,
) read.Result {
	return s.find(ctx, ns, key, o.Load, time.Now(), nil)
}

// FindMany is like Find, but reads several keys. Missing keys are passed to the
// loader in batches.
func (s *Engine) FindMany(ctx context.Context, ns *store.Namespace, keys []string, o read.Options) []read.Result {
	start := time.Now()
	results := make([]read.Result, len(keys))
	// Calls of Load depend on each other too, if they exceed the concurrency limit.
	reg := ns.Loader()
	batches := reg != nil && reg.LoadMany != nil && len(keys) > 1 || len(keys) > load.Concurrency
	b := &loadBatch{
		unresolved: len(keys),
		waiting:    make(map[string]chan load.Pending),
		load: func(keys ...string) []load.Pending {
			return s.Loader.Begin(ctx, ns, keys...)
		},
	}
	forEachConcurrently(len(keys), load.WithinDeadline(ctx, ns.LoadTimeout()/2), func(i int) {
		keyDone := sync.OnceFunc(b.keyDone)
		defer keyDone()
		var beginInBatch beginFunc
		if batches {
			beginInBatch = func(key string) load.Pending { return b.add(key, keyDone) }
		}
		results[i] = s.find(ctx, ns, keys[i], o.Load, start, beginInBatch)
	})
	return results
}

// find reads one key for a call that began at start. beginInBatch is nil unless the
// key can be loaded together with other keys.
func (s *Engine) find(
	ctx context.Context, ns *store.Namespace, key string, mayLoad bool, start time.Time, beginInBatch beginFunc,
) read.Result {
	if mayLoad {
		chain := peer.ChainFromContext(ctx)
		if chain.Contains(ns.Keyspace, key) { // the loader is requesting its own key
			r := s.find(ctx, ns, key, false, start, nil)
			if r.Err == nil && !r.Found {
				r.Err = protocol.ErrLoadCycle
			}
			return r
		}
		defer chain.Yield()()
	}
	// loaded is the result of a local load. It is set by the Loader before get
	// returns the loaded value.
	var loaded protocol.Loaded
	loaderFor := func(begin beginFunc) Loader {
		if !mayLoad || begin == nil {
			return nil
		}
		return func(loading context.Context) (protocol.LinearEntry, error) {
			reg := ns.Loader()
			l := begin(key).Wait(loading, ctx, start)
			if l.Err != nil && (reg == nil || reg.Ctx.Err() != nil) {
				// The local cache is closed, but another node may be able to load
				// the key.
				l.Err = protocol.ErrClosed
			}
			loaded = l
			return s.entryFromLoad(ns, key, &l)
		}
	}
	alone := loaderFor(func(key string) load.Pending { return s.Loader.Begin(ctx, ns, key)[0] })
	got, err := s.start().get(ctx, protocol.CacheKey{Cache: ns.Name, Key: key}, alone, loaderFor(beginInBatch))
	if err != nil {
		reg := ns.Registration.Load() // nil if the cache has been closed
		if mayLoad && reg != nil && reg.LoadOnQuorumLoss &&
			errors.Is(err, protocol.ErrUnavailable) && !errors.Is(err, protocol.ErrLoad) {
			return s.Reader.Reload(ctx, ns, key, 0)
		}
		return read.Result{Err: err}
	}
	r := read.Result{
		Found:  got.Found,
		Local:  got.Local,
		Loaded: got.Loaded,
		Entry:  s.toCacheEntry(&got.LinearEntry),
	}
	switch {
	case got.Loaded && got.Found:
		r.Decoded = loaded.Decoded
	case got.Local && got.CodecID == codec.BytesID:
		// Copy the stored bytes, because the caller may modify them.
		r.Entry.Value = bytes.Clone(got.Value)
	}
	return r
}

// entryFromLoad converts the result of a load to an entry. Values that must not
// be stored are marked with FlagTransient.
func (s *Engine) entryFromLoad(
	ns *store.Namespace, key string, l *protocol.Loaded,
) (c protocol.LinearEntry, err error) {
	c = protocol.LinearEntry{CodecID: l.CodecID, Value: l.Value, TTL: min(l.TTL, protocol.MaxTTL)}
	switch {
	case l.Err != nil:
		return c, l.Err
	case l.Absent:
		c.Flags = protocol.FlagNegative
	case s.Memory.CheckWrite(l.Value) != nil:
		ns.Count.LoadsTooLarge.Add(1)
		c.Flags, c.TTL = protocol.FlagTransient, 0
	case l.TTL < 0:
		c.Flags, c.TTL = protocol.FlagTransient, 0
	}
	if lag := l.Inputs.Lag; lag < 0 {
		c.Flags, c.TTL = c.Flags|protocol.FlagTransient, 0
	} else if c.Flags == 0 || c.TTL != 0 {
		c.TTL = protocol.Earlier(c.TTL, lag)
	}
	if l.Tags != "" { // The only possible tag is protocol.DerivedTag.
		c.Flags |= protocol.FlagDerived
	}
	return c, nil
}

// FindLocal is the fast path of Find. It returns the zero Result unless this
// member can serve a value from its own memory. It does not keep key.
func (s *Engine) FindLocal(ns *store.Namespace, key string) read.Result {
	l := s.start()
	p := l.placement.Load()
	if p == nil {
		return read.Result{}
	}
	q := protocol.LinearGet{CacheKey: protocol.CacheKey{Cache: ns.Name, Key: key}, Generation: p.Generation}
	stored, ok := l.readLocal(&l.shards[shardOf(q.CacheKey)], &q)
	if !ok || !stored.IsValue() {
		return read.Result{}
	}
	e := stored.toWire(l.Clock.Elapsed())
	if e.CodecID == codec.BytesID {
		e.Value = bytes.Clone(e.Value) // The caller may modify the bytes.
	}
	return read.Result{Found: true, Local: true, Entry: s.toCacheEntry(&e)}
}

func (s *Engine) toCacheEntry(c *protocol.LinearEntry) protocol.Entry {
	e := protocol.Entry{
		Order:   version.Order{Load: c.Version(), Write: c.Version()},
		Flags:   c.Flags & protocol.FlagNegative,
		CodecID: c.CodecID,
		Meta:    protocol.Metadata{Extensions: c.Extensions}.OrNil(),
		Value:   c.Value,
	}
	if c.TTL != 0 {
		e.Expires = s.Local.Clock.Elapsed() + c.TTL
	}
	return e
}

// batchWindow is how long the load of a missing key is delayed, so that other
// missing keys of the same call can be loaded in the same batch.
const batchWindow = 2 * time.Millisecond

// A loadBatch collects the keys that one FindMany call has to load.
type loadBatch struct {
	load func(keys ...string) []load.Pending

	mu         sync.Mutex
	unresolved int                          // number of keys that may still join the batch; guarded by mu
	waiting    map[string]chan load.Pending // keys waiting to be loaded; guarded by mu
}

// add adds a key to the batch, waits for the batch to start, and returns the
// key's pending load. It calls keyDone to record that the batch no longer needs
// to wait for this key.
func (b *loadBatch) add(key string, keyDone func()) load.Pending {
	result := make(chan load.Pending, 1)
	b.mu.Lock()
	if b.waiting[key] != nil { // duplicate key in the same call
		b.mu.Unlock()
		return b.load(key)[0]
	}
	b.waiting[key] = result
	first := len(b.waiting) == 1
	b.mu.Unlock()
	if first {
		time.AfterFunc(batchWindow, b.flush)
	}
	keyDone()
	return <-result
}

// keyDone records that the batch no longer needs to wait for one key, because
// the key has either joined the batch or needs no load. When that is true of
// all keys, the batch is flushed.
func (b *loadBatch) keyDone() {
	b.mu.Lock()
	b.unresolved--
	complete := b.unresolved == 0
	b.mu.Unlock()
	if complete {
		// Flush in another goroutine, so that this caller is not blocked by the
		// loads of other keys.
		time.AfterFunc(0, b.flush)
	}
}

// flush starts loading all keys that are waiting in the batch.
func (b *loadBatch) flush() {
	b.mu.Lock()
	waiting := b.waiting
	b.waiting = make(map[string]chan load.Pending)
	b.mu.Unlock()
	if len(waiting) == 0 {
		return
	}
	keys := make([]string, 0, len(waiting))
	for key := range waiting {
		keys = append(keys, key)
	}
	for i, loaded := range b.load(keys...) {
		waiting[keys[i]] <- loaded
	}
}

// Write sends each write to its key's primary and records the outcome in the
// write.
func (s *Engine) Write(ctx context.Context, ns *store.Namespace, writes []*replication.Write) {
	start, l := s.Local.Clock.Elapsed(), s.start()
	forEachConcurrently(len(writes), 0, func(i int) {
		w := writes[i]
		q := &protocol.LinearWrite{
			Cond:     w.Cond,
			Base:     w.Base,
			KeepTTL:  w.KeepTTL,
			Modifier: w.Modifier,
			Expiry:   w.Expiry,
			LinearEntry: protocol.LinearEntry{
				CacheKey:   protocol.CacheKey{Cache: ns.Name, Key: w.Key},
				OpID:       w.OpID,
				Flags:      w.Flags & protocol.FlagTombstone,
				CodecID:    w.CodecID,
				Value:      w.Value,
				Extensions: w.Extensions,
				TTL:        min(w.TTL, protocol.MaxTTL),
			},
		}
		if q.Flags == 0 && ns.CanLoad() {
			q.Flags = protocol.FlagEvictable
		}
		v, err := l.Change(ctx, q)
		w.SetResult(v.Version, err)
		w.Count = replication.CountOf(v.Counter, s.Local.Clock.Elapsed())
	})
	replication.RecordStats(ns, s.Local.Clock.Elapsed()-start, writes)
}

// Clear deletes every key currently in the cache.
func (s *Engine) Clear(ctx context.Context, ns *store.Namespace) error {
	return s.start().Clear(ctx, ns.Name)
}

// Count returns the number of keys in the cache that have a value.
func (s *Engine) Count(ctx context.Context, ns *store.Namespace) (int, error) {
	return s.start().Count(ctx, ns.Name)
}

// Scan returns the page of the cache's keys that q selects. It also returns the
// cursor of the next page, or the zero Cursor after the last page.
func (s *Engine) Scan(
	ctx context.Context, ns *store.Namespace, q protocol.Scan,
) ([]read.ScanItem, protocol.Cursor, error) {
	entries, next, err := s.start().scan(ctx, protocol.LinearScan{Scan: q})
	found := make([]read.ScanItem, len(entries))
	for i := range entries {
		found[i].Cursor = protocol.Cursor{Hash: ring.Hash(ns.Keyspace, entries[i].Key), Key: entries[i].Key}
		if q.Values {
			found[i].Entry = s.toCacheEntry(&entries[i])
		}
	}
	return found, next, err
}

// LocalStats returns the storage statistics of a cache on this node.
func (s *Engine) LocalStats(cache string) (stats bytestore.NamespaceStats) {
	if l := s.caches.Load(); l != nil {
		a := l.Usage(cache)
		stats = bytestore.NamespaceStats{
			Entries:   a.Entries.Load(),
			Bytes:     a.Bytes.Load(),
			MaxBytes:  s.limitOf(cache),
			Evictions: uint64(a.Evictions.Load()),
		}
	}
	return stats
}
