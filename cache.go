package peercache

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/near"
	"github.com/peercache/peercache/internal/state/store"
)

// A Cache is a named key space of the cluster with values of type V. Every
// process that makes one under the same name has the same. Make one with
// [New]. All methods may be called concurrently. Keys are any bytes, at most
// 64 KiB; the empty key is one like any other.
//
// Values that are handed out may be shared with other callers and must not be
// changed, unless [Options].Clone is given.
type Cache[V any] struct {
	n     *Node
	ns    *store.Namespace
	opts  Options[V]
	usual setOptions // of a write that is given none; constant
	codec codec.Codec[V]
	tag   uint16 // the codec's id
	near  *near.Cache[V]
	hits  *read.Hits
	loads bool // Load or LoadMany is given

	engine engine
	linear bool // the cache is Linearizable

	life   context.Context // ends with the cache, or the node
	end    context.CancelFunc
	ending sync.Once
	warned atomic.Bool // of a value that cannot be decoded
}

// New makes the cache of a name on a node. It fails when the name is empty or
// longer than 255 bytes, when the node has a cache of that name already
// ([ErrExists]) or as many as [Config].MaxBytes is enough for, when the options are bad, when another member has it with
// another [Options].Consistency, or when no codec is given and V is of a type of which JSON would lose a part
// ([Options].Codec). Of a [Linearizable] cache it asks the other members, and takes up to a second when one does not answer.
func New[V any](n *Node, name string, opts Options[V]) (*Cache[V], error) {
	if n == nil {
		return nil, fmt.Errorf("peercache: New %q: the Node is nil", name)
	}
	if name == "" || len(name) > protocol.MaxCacheName {
		return nil, fmt.Errorf("peercache: New: a cache's name has 1 to %d bytes, not %d", protocol.MaxCacheName, len(name))
	}
	if err := opts.check(n); err != nil {
		return nil, protocol.Errorf("New %q: %w", name, err)
	}
	codes, tag, err := codec.For(opts.Codec)
	if err != nil {
		return nil, protocol.Errorf("New %q: %w", name, err)
	}
	if n.local.Ctx.Err() != nil {
		return nil, ErrClosed
	}
	opts.Errors = slices.Clone(opts.Errors)
	c := &Cache[V]{n: n, opts: opts, usual: setOptions{ttl: opts.TTL}, codec: codes, tag: tag, loads: opts.Load != nil || opts.LoadMany != nil}
	c.near = near.New[V](0, n.local.Clock.Elapsed)
	if err := n.store.Namespaces.Register(name, c.show); err != nil {
		return nil, err
	}
	n.limits.SetLocal(c.ns, opts.MaxBytes)
	n.memory.Rebalance()
	if err := n.linear.Claim(c.ns); err != nil {
		c.Close()
		return nil, protocol.Errorf("New %q: %w", name, err)
	}
	return c, nil
}

// show takes the space that the cache is of, and returns what the untyped side sees
// of the cache.
func (c *Cache[V]) show(ns *store.Namespace) *store.Registration {
	c.ns = ns
	c.life, c.end = context.WithCancel(c.n.local.Ctx)
	c.near.Raw = c.tag == codec.BytesID || c.tag == codec.StringID
	f := &store.Registration{
		Ctx:           c.life,
		LoadSlots:     task.NewSemaphore(c.opts.MaxLoads),
		Timeout:       c.opts.LoadTimeout,
		Invalidate:    c.near.Invalidate,
		InvalidateAll: c.near.Clear,
		ResizeNear:    c.near.SetMaxBytes,
		NearStats:     c.near.Stats,

		ReadReplicas: c.opts.ReadReplicas, Cache: c, Options: c.opts, Codec: codec.NameOf(c.tag),
	}
	c.near.Keyspace, c.near.AddOverhead = ns.Keyspace, f.AddOverhead
	if c.loads {
		f.Load = c.load
	}
	if c.opts.LoadMany != nil {
		f.LoadMany, f.MaxBatchKeys = c.loadMany, c.opts.LoadManyMax
	}
	hits := read.HitOptions{Namespace: ns, Index: &c.near.Index, CodecID: c.tag, Ctx: c.life}
	c.chooseEngine(f, &hits)
	c.hits = c.n.reader.NewHits(hits)
	return f
}

// Name returns the name that the cache was made under.
func (c *Cache[V]) Name() string { return c.ns.Name }

// Existing returns the cache that [New] has made of a name on a node, for code that was not handed it. The error is
// [ErrNotFound] when there is none, and another one when its values have another type.
func LookupCache[V any](n *Node, name string) (*Cache[V], error) {
	if n == nil {
		return nil, fmt.Errorf("peercache: Existing %q: the Node is nil", name)
	}
	if n.local.Ctx.Err() != nil {
		return nil, ErrClosed
	}
	if ns := n.store.LookupNamespace([]byte(name)); ns != nil {
		if f := ns.Registration.Load(); f != nil && f.Ctx.Err() == nil {
			if c, ok := f.Cache.(*Cache[V]); ok {
				return c, nil
			}
			return nil, fmt.Errorf("peercache: cache %q is a %T on this node", name, f.Cache)
		}
	}
	return nil, protocol.Errorf("cache %q: %w on this node", name, ErrNotFound)
}

// Node returns the node that the cache was made on.
func (c *Cache[V]) Node() *Node { return c.n }

// Close closes the cache on this node, so that [New] can create a cache of the same
// name with other options. Later calls return [ErrClosed], as do calls that are
// waiting for a load in this process. The loader is not called after Close returns.
//
// The entries stay in the cluster until they expire or are evicted; call
// [Cache.Clear] first to remove them. This node keeps storing its share of them,
// within MaxBytes until another member announces a different limit. The counters of
// [Cache.Stats] continue in the next cache of the same name.
//
// Close cancels the contexts of running loaders and waits up to a second for them.
// After that it logs a warning and discards their results, so a loader may call
// Close. Close returns nil; concurrent calls wait for the first call to finish.
func (c *Cache[V]) Close() error {
	c.ending.Do(func() {
		c.end()
		f := c.ns.Registration.Load()
		f.Loads.Close()
		if running := f.Loads.Wait(time.After(task.CloseGrace)); running > 0 {
			c.n.local.Log.Warn("cache closed while its loader runs", "cache", c.ns.Name, "calls", running)
		}
		c.n.loader.CacheClosed(c.ns)
		c.n.limits.RemoveLocal(c.ns)
		c.n.store.Namespaces.Unregister(c.ns)
		c.n.linear.Released()
		c.n.memory.Rebalance() // and so nothing gives room to the near copies any more
		c.near.SetMaxBytes(0)
	})
	return nil
}

// A read tries these sources in order, and the functions below follow that order:
//
//  1. the near cache of decoded values (Get);
//  2. the local store, if this node owns the key (getSlow, getFromStore);
//  3. the owners of the key, and then the loader (getSlow, read.Reader.Find).
//
// The parameter near is the hash of the key in the near cache.

// Get returns the value of a key: what the cluster holds, or else what the
// loader gives. The error is [ErrNotFound] when there is none, a [*LoadError]
// when the loader failed, [ErrUnavailable] when no member that could answer was
// reached, ctx's when that ended first, or [ErrClosed]. A value that this
// process holds may be returned though ctx has ended.
func (c *Cache[V]) Get(ctx context.Context, key string) (V, error) {
	e, near := c.hits.Near(key)
	switch {
	case e == nil:
		v, from, err := c.getSlow(ctx, near, key, c.loads)
		return v, orNotFound(from, err)
	case c.opts.Clone == nil:
		return c.near.Value(e), nil // most calls end here, where each further call shows
	}
	return c.handOut(c.near.Value(e))
}

// Lookup returns the value that the cluster holds of a key, and whether it
// holds one. It never loads.
func (c *Cache[V]) Lookup(ctx context.Context, key string) (V, bool, error) {
	v, from, err := c.get(ctx, key, false)
	return v, from != SourceNone, err
}

// orNotFound returns the error of a Get.
func orNotFound(from Source, err error) error {
	if err == nil && from == SourceNone {
		return ErrNotFound
	}
	return err
}

// get is Get and Lookup. A key that has no value is no error, and comes from SourceNone.
func (c *Cache[V]) get(ctx context.Context, key string, load bool) (V, Source, error) {
	e, near := c.hits.Near(key)
	if e != nil {
		return c.handOutFrom(SourceNear, c.near.Value(e))
	}
	return c.getSlow(ctx, near, key, load)
}

// getSlow reads a key that is not in the near cache.
func (c *Cache[V]) getSlow(ctx context.Context, near uint64, key string, load bool) (v V, from Source, err error) {
	if v, shared, ok := c.getFromStore(near, key); shared {
		return c.handOutFrom(SourceStore, v)
	} else if ok {
		return v, SourceStore, nil
	}
	if err := checkKey(key); err != nil {
		return v, SourceNone, err
	}
	// The token comes before all else: what is read after a write that came
	// since then must not be kept near.
	token := c.near.Generation(near)
	owned := c.n.shards.OwnsSynced(ring.ShardOf(c.ns.Keyspace, key))
	began := c.n.local.Clock.Elapsed()
	start, r := c.beginRead(ctx)
	if r.Err == nil {
		r = c.engine.Find(ctx, c.ns, key, load, 0)
	}
	if c.endRead(c.n.local.Pauses.Since(start), key, &r); r.Err != nil {
		return v, SourceNone, c.errorOf(key, r.Err)
	}
	if !r.Found {
		return v, SourceNone, nil
	}
	v, ok := r.Decoded.(V)
	if !ok || r.Decoded == nil {
		if v, err = c.decodeOwned(&r.Entry); err != nil {
			if v, ok, err = c.replace(ctx, key, &r.Entry, load, r.Spent, err); ok {
				from = SourceLoad
			}
			return v, from, err
		}
	}
	c.keepNear(near, key, v, &r, owned, began, token)
	return c.handOutFrom(Source(r.Source()), v)
}

// getFromStore reads a key from the local store. It returns false if this node
// cannot answer by itself. shared reports that v is now also in the near cache.
func (c *Cache[V]) getFromStore(near uint64, key string) (v V, shared, ok bool) {
	var hit read.LocalHit
	var size int
	if p, raw := any(&v).(*[]byte); raw && c.tag == codec.BytesID {
		// What the store gives is a copy already.
		*p, ok = c.hits.Local(&hit, near, key, nil)
		*p = slices.Clip(*p) // it may be shared by callers that append to it
		size = len(*p)
	} else {
		v, size, ok = c.decodeOwn(&hit, near, key)
	}
	if !ok {
		return v, false, false
	}
	if c.hits.Count(&hit, size) {
		if token, until, ok := c.hits.Generation(&hit); ok {
			c.near.Put(near, key, v, size, until, token, hit.Timestamp())
			return v, true, true
		}
	}
	return v, false, true
}

// decodeOwn reads the value of a key from the local store and decodes it.
func (c *Cache[V]) decodeOwn(hit *read.LocalHit, near uint64, key string) (v V, size int, ok bool) {
	buf, _ := c.n.buffers.Get().(*readBuffer)
	if buf == nil {
		buf = new(readBuffer)
	}
	defer c.n.buffers.Put(buf)
	data, ok := c.hits.Local(hit, near, key, buf[:0])
	if !ok {
		return v, 0, false
	}
	v, err := codec.Decode(c.codec, data)
	return v, len(data), err == nil
}

// A readBuffer holds an encoded value while it is decoded, unless it is large.
type readBuffer [4 << 10]byte

// beginRead returns the start time of a read through the engine. The result has an
// error if the read must not start. Otherwise a request or a load could complete
// before its caller notices that ctx has ended.
func (c *Cache[V]) beginRead(ctx context.Context) (start clock.Instant, r read.Result) {
	if r.Err = ctx.Err(); c.life.Err() != nil {
		r.Err = ErrClosed
	}
	return c.n.local.Pauses.Instant(), r
}

// endRead counts the read of a key. If the cache has been closed and r has no
// value, it sets the error of r to ErrClosed instead.
func (c *Cache[V]) endRead(took time.Duration, key string, r *read.Result) {
	if !r.Found && c.life.Err() != nil {
		r.Err = ErrClosed
		return
	}
	c.n.reader.RecordGet(c.ns, took, r)
	c.ns.RecordRead(key, 1)
}

// findEntry reads the encoded entry of a key, without the near cache or the loader.
func (c *Cache[V]) findEntry(ctx context.Context, key string) read.Result {
	start, r := c.beginRead(ctx)
	if r.Err == nil {
		r = c.engine.Find(ctx, c.ns, key, false, 0)
	}
	c.endRead(c.n.local.Pauses.Since(start), key, &r)
	return r
}

// findMany reads the encoded entries of keys, without the near cache.
func (c *Cache[V]) findMany(ctx context.Context, keys []string, load bool) (results []read.Result) {
	start, r := c.beginRead(ctx)
	if r.Err == nil {
		results = c.engine.FindMany(ctx, c.ns, keys, load)
	} else {
		results = slices.Repeat([]read.Result{r}, len(keys))
	}
	took := c.n.local.Pauses.Since(start)
	for i := range results {
		c.endRead(took, keys[i], &results[i])
	}
	return results
}

// keepNear installs a value in the near tier where it may be.
func (c *Cache[V]) keepNear(near uint64, key string, v V, r *read.Result, owned bool, began time.Duration, token uint64) {
	e := &r.Entry
	if c.linear && !r.Local {
		return
	}
	expires := c.near.CopyExpiry(e.Expires, e.Idle, began)
	if !owned && !c.linear {
		if c.opts.NearTTL == 0 {
			return
		}
		if until := began + c.opts.NearTTL; expires == 0 || until < expires {
			expires = until
		}
	}
	if owned && !r.Local && c.n.store.CurrentVersion(c.ns, key) != (store.KeyVersion{Order: e.Order, HasEntry: true}) {
		// An owner's near copy must mirror its store. A copy of an older value would
		// miss its invalidation, and a copy of an evicted value would outlive it.
		return
	}
	if expires == 0 || expires > began { // else it is not to be kept
		c.near.Put(near, key, v, len(e.Value), expires, token, e.Order.Load.Time)
	}
}

// decode decodes an entry. It counts failures and logs the first failure of the
// cache, because a cache with a loader treats them as misses and hides them.
func (c *Cache[V]) decode(e *protocol.Entry) (v V, err error) {
	if v, err = codec.DecodeOf(c.codec, c.tag, e.CodecID, e.Value); err == nil {
		return v, nil
	}
	c.ns.Count.DecodeErrors.Add(1)
	if !c.warned.Swap(true) {
		c.n.local.Warn("a value in the cache cannot be decoded",
			"cache", c.ns.Name, "type", reflect.TypeFor[V]().String(), "peer", c.n.local.OriginOf(e.Order).String(), "err", err)
	}
	return v, protocol.Errorf("cache %q: %w", c.ns.Name, err)
}

// wholeValue is from when on a value that came by itself, with its head before
// it, is worth keeping with that.
const wholeValue = 1 << 10

// decodeOwned is decode for an entry that only callers of this value share. Bytes need no
// copy then.
func (c *Cache[V]) decodeOwned(e *protocol.Entry) (v V, err error) {
	if p, raw := any(&v).(*[]byte); raw && e.CodecID == c.tag && c.tag == codec.BytesID && len(e.Value) >= wholeValue {
		*p = slices.Clip(e.Value) // or a caller that appends would write where others do
		return v, nil
	}
	return c.decode(e)
}

func checkKey(key string) error {
	if len(key) > protocol.MaxKeyBytes {
		return fmt.Errorf("%w: a key of %d bytes, at most %d are possible", ErrTooLarge, len(key), protocol.MaxKeyBytes)
	}
	return nil
}

// errorOf gives a loader's error the identity that it has here.
func (c *Cache[V]) errorOf(key string, err error) error {
	if err == nil {
		return nil
	}
	var load *protocol.LoadError
	var sentinel *protocol.SentinelError
	if errors.As(err, &load) && errors.As(load.Err, &sentinel) {
		if i := sentinel.Index; i < len(c.opts.Errors) && c.opts.Errors[i].Error() == sentinel.Name {
			is := c.opts.Errors[i]
			if sentinel.Local != nil {
				is = errors.Join(is, sentinel.Local)
			}
			return &LoadError{Member: load.Member, Err: &protocol.RemoteError{Is: is, Text: sentinel.Text}}
		}
	}
	if err = publicError(err); errors.Is(err, ErrLoad) || errors.Is(err, ErrClosed) {
		return err
	}
	return protocol.Errorf("cache %q: key %q: %w", c.ns.Name, codec.ClipKey(key), err)
}

// GetMany returns the values of several keys, with one request to each owner.
// Keys without a value are absent from the result. When some keys failed the
// error is a [*KeysError], and the result has the others.
//
// It waits [Options].LoadTimeout for loads, all in all: keys that are not loaded by
// then fail as a load that takes too long does. Each owner runs 4 calls of LoadMany
// at a time, or 64 of Load where there is no LoadMany, or as many as it takes to
// begin all within half of LoadTimeout.
func (c *Cache[V]) GetMany(ctx context.Context, keys []string) (map[string]V, error) {
	return c.getMany(ctx, keys, c.loads)
}

// LookupMany is [Cache.GetMany] without loading.
func (c *Cache[V]) LookupMany(ctx context.Context, keys []string) (map[string]V, error) {
	return c.getMany(ctx, keys, false)
}

func (c *Cache[V]) getMany(ctx context.Context, keys []string, load bool) (map[string]V, error) {
	values := make(map[string]V, len(keys))
	type missing struct {
		near, token uint64
		owned       bool
	}
	var rest []string
	var about []missing // each of rest
	failed := make(map[string]error)
	give := func(key string, shared V) {
		if v, err := c.handOut(shared); err != nil {
			failed[key] = err
		} else {
			values[key] = v
		}
	}
	c.n.local.Pauses.CoarseNow()
	for _, key := range keys {
		e, near := c.hits.Near(key)
		if e != nil {
			give(key, c.near.Value(e))
			continue
		}
		if err := checkKey(key); err != nil {
			failed[key] = err
			continue
		}
		token := c.near.Generation(near)
		rest = append(rest, key)
		about = append(about, missing{near, token, c.n.shards.OwnsSynced(ring.ShardOf(c.ns.Keyspace, key))})
	}
	began := c.n.local.Clock.Elapsed()
	var spent time.Duration // for loads, where some took too long
	var odd []undecodable
	for i, r := range c.findMany(ctx, rest, load) {
		key := rest[i]
		switch {
		case r.Err != nil:
			if errors.Is(r.Err, ErrLoad) && errors.Is(r.Err, context.DeadlineExceeded) {
				spent = c.n.local.Clock.Elapsed() - began
			}
			failed[key] = c.errorOf(key, r.Err)
			continue
		case !r.Found:
			continue
		}
		value, ok := r.Decoded.(V)
		if !ok {
			var err error
			if value, err = c.decode(&r.Entry); err != nil {
				odd = append(odd, undecodable{key, r.Entry, err})
				continue
			}
		}
		m := &about[i]
		c.keepNear(m.near, key, value, &r, m.owned, began, m.token)
		give(key, value)
	}
	c.replaceMany(ctx, odd, load, spent, values, failed)
	for key := range failed {
		delete(values, key) // a duplicate key may have both succeeded and failed
	}
	return values, keysError(failed)
}

// Stats returns the cache's counters on this node.
func (c *Cache[V]) Stats() CacheStats { return c.n.cacheStats(c.ns) }
