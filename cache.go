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

	"github.com/peercache/peercache/internal/callback"
	"github.com/peercache/peercache/internal/codec"
	"github.com/peercache/peercache/internal/near"
	"github.com/peercache/peercache/internal/prefix"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/read"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/strong"
	"github.com/peercache/peercache/internal/write"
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
	sp    *store.Space
	opts  Options[V]
	usual setOptions // of a write that is given none; constant
	codec codec.Codec[V]
	tag   uint16 // the codec's id
	near  *near.Cache[V]
	hits  *read.Hits
	loads bool // Load or LoadMany is given

	keeper strong.Keeper
	linear bool // the keeper's are linearizable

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
		return nil, prefix.Errorf("New %q: %w", name, err)
	}
	codes, tag, err := codec.For(opts.Codec)
	if err != nil {
		return nil, prefix.Errorf("New %q: %w", name, err)
	}
	if n.local.Life.Err() != nil {
		return nil, ErrClosed
	}
	opts.Errors = slices.Clone(opts.Errors)
	c := &Cache[V]{n: n, opts: opts, usual: setOptions{ttl: opts.TTL}, codec: codes, tag: tag, loads: opts.Load != nil || opts.LoadMany != nil}
	c.near = near.New[V](0, n.local.Clock.Elapsed)
	if err := n.store.Spaces.Claim(name, c.show); err != nil {
		return nil, err
	}
	n.limits.Own(c.sp, opts.MaxBytes)
	n.memory.Fit()
	if err := n.strong.Claim(c.sp); err != nil {
		c.Close()
		return nil, prefix.Errorf("New %q: %w", name, err)
	}
	return c, nil
}

// show takes the space that the cache is of, and returns what the untyped side sees
// of the cache.
func (c *Cache[V]) show(sp *store.Space) *store.Face {
	c.sp = sp
	c.life, c.end = context.WithCancel(c.n.local.Life)
	c.near.Raw = c.tag == codec.BytesID || c.tag == codec.StringID
	f := &store.Face{
		Life:      c.life,
		Places:    callback.NewPlaces(c.opts.MaxLoads),
		Timeout:   c.opts.LoadTimeout,
		Forget:    c.near.Forget,
		ForgetAll: c.near.Clear,
		Resize:    c.near.SetMaxBytes,
		NearStats: c.near.Stats,

		ReadReplicas: c.opts.ReadReplicas, Cache: c, Options: c.opts, Codec: codec.NameOf(c.tag),
	}
	c.near.Keyspace, c.near.Spend = sp.Keyspace, f.Spend
	if c.loads {
		f.Load = c.load
	}
	if c.opts.LoadMany != nil {
		f.LoadMany, f.MostKeys = c.loadMany, c.opts.LoadManyMax
	}
	hits := read.HitOptions{Space: sp, Index: &c.near.Index, Codec: c.tag, Life: c.life}
	c.keepBy(f, &hits)
	c.hits = c.n.reader.NewHits(hits)
	return f
}

// Get returns the value of a key: what the cluster holds, or else what the
// loader gives. The error is [ErrNotFound] when there is none, a [*LoadError]
// when the loader failed, [ErrUnavailable] when no member that could answer was
// reached, ctx's when that ended first, or [ErrClosed]. A value that this
// process holds may be returned though ctx has ended.
func (c *Cache[V]) Get(ctx context.Context, key string) (V, error) {
	e, near := c.hits.Near(key)
	switch {
	case e == nil:
		v, from, err := c.getPast(ctx, near, key, c.loads)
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

// find is Get and Lookup where there was no hit.
func (c *Cache[V]) find(ctx context.Context, near uint64, key string, load bool) (v V, from Source, err error) {
	if err := checkKey(key); err != nil {
		return v, SourceNone, err
	}
	// The token comes before all else: what is read after a write that came
	// since then must not be kept near.
	token := c.near.Token(near)
	owned := c.n.shards.HoldsAll(ring.ShardOf(c.sp.Keyspace, key))
	began := c.n.local.Clock.Elapsed()
	r := c.ask(ctx, key, load)
	if r.Err != nil {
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

// keepNear installs a value in the near tier where it may be.
func (c *Cache[V]) keepNear(near uint64, key string, v V, r *read.Result, owned bool, began time.Duration, token uint64) {
	e := &r.Entry
	if c.linear && !r.Own {
		return
	}
	expires := c.near.Until(e.Expires, e.Idle, began)
	if !owned && !c.linear {
		if c.opts.NearTTL == 0 {
			return
		}
		if until := began + c.opts.NearTTL; expires == 0 || until < expires {
			expires = until
		}
	}
	if owned && !r.Own && c.n.store.Presence(c.sp, key) != (store.Standing{Order: e.Order, Entry: true}) {
		// An owner's near copy must mirror its store. A copy of an older value would
		// miss its invalidation, and a copy of an evicted value would outlive it.
		return
	}
	if expires == 0 || expires > began { // else it is not to be kept
		c.near.Put(near, key, v, len(e.Value), expires, token, e.Order.V.Time)
	}
}

// decode decodes an entry. It counts failures and logs the first failure of the
// cache, because a cache with a loader treats them as misses and hides them.
func (c *Cache[V]) decode(e *protocol.Entry) (v V, err error) {
	if v, err = codec.DecodeOf(c.codec, c.tag, e.Tag, e.Value); err == nil {
		return v, nil
	}
	c.sp.Count.DecodeErrors.Add(1)
	if !c.warned.Swap(true) {
		c.n.local.Warn("a value in the cache cannot be decoded",
			"cache", c.sp.Name, "type", reflect.TypeFor[V]().String(), "peer", c.n.local.StamperOf(e.Order).String(), "err", err)
	}
	return v, prefix.Errorf("cache %q: %w", c.sp.Name, err)
}

// wholeValue is from when on a value that came by itself, with its head before
// it, is worth keeping with that.
const wholeValue = 1 << 10

// decodeOwned is decode for an entry that only callers of this value share. Bytes need no
// copy then.
func (c *Cache[V]) decodeOwned(e *protocol.Entry) (v V, err error) {
	if p, raw := any(&v).(*[]byte); raw && e.Tag == c.tag && c.tag == codec.BytesID && len(e.Value) >= wholeValue {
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
			if sentinel.Own != nil {
				is = errors.Join(is, sentinel.Own)
			}
			return &LoadError{Member: load.Member, Err: &protocol.RemoteError{Is: is, Text: sentinel.Text}}
		}
	}
	if err = publicError(err); errors.Is(err, ErrLoad) || errors.Is(err, ErrClosed) {
		return err
	}
	return prefix.Errorf("cache %q: key %q: %w", c.sp.Name, codec.ClipKey(key), err)
}

// load is the untyped side's way to the loader.
func (c *Cache[V]) load(ctx context.Context, key string) protocol.Loaded {
	if c.opts.Load == nil {
		return c.loadMany(ctx, []string{key})[key]
	}
	v, err := c.opts.Load(ctx, key)
	return c.loadedOf(key, v, err)
}

// loadMany is the same for several keys. Every key is in the result.
func (c *Cache[V]) loadMany(ctx context.Context, keys []string) map[string]protocol.Loaded {
	values, err := c.opts.LoadMany(ctx, slices.Clone(keys))
	outcomes := make(map[string]protocol.Loaded, len(keys))
	for _, key := range keys {
		v, ok := values[key]
		switch {
		case ok:
			outcomes[key] = c.loadedOf(key, v, nil)
		case err != nil:
			outcomes[key] = c.loadedOf(key, v, err)
		default:
			outcomes[key] = c.loadedOf(key, v, ErrNotFound)
		}
	}
	return outcomes
}

func (c *Cache[V]) loadedOf(key string, v V, err error) protocol.Loaded {
	if err != nil {
		if errors.Is(err, ErrNotFound) {
			return protocol.Loaded{Absent: true, Ttl: c.opts.NegativeTTL}
		}
		for i, s := range c.opts.Errors {
			if errors.Is(err, s) {
				return protocol.Loaded{Err: &protocol.SentinelError{Index: i, Name: s.Error(), Text: err.Error(), Own: protocol.OwnOf(err)}}
			}
		}
		return c.failed(key, err)
	}
	value, err := codec.Encode(c.codec, nil, v)
	if err != nil {
		return c.failed(key, err)
	}
	l := protocol.Loaded{Value: value, Tag: codec.IDOf(c.codec, c.tag, v), Ttl: c.opts.TTL, Idle: c.opts.IdleTTL, Decoded: v}
	if c.opts.TTLFor != nil {
		if d := c.opts.TTLFor(key, v); d != 0 {
			l.Ttl = d
		}
	}
	return l
}

// failed is a load that ended with an error of the loader or the Codec.
func (c *Cache[V]) failed(key string, err error) protocol.Loaded {
	if p := new(callback.PanicError); errors.As(err, &p) && !errors.Is(err, ErrLoad) {
		c.n.loader.LogPanic(c.sp, key, p) // of a Codec; one of another cache's loader is logged already
	}
	return protocol.Loaded{Err: protocol.Told(err)}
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
	c.n.local.Pauses.Glance()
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
		token := c.near.Token(near)
		rest = append(rest, key)
		about = append(about, missing{near, token, c.n.shards.HoldsAll(ring.ShardOf(c.sp.Keyspace, key))})
	}
	began := c.n.local.Clock.Elapsed()
	var spent time.Duration // for loads, where some took too long
	var odd []undecodable
	for i, r := range c.askMany(ctx, rest, load) {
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

// Set stores a value. When it returns nil, every live owner of the key has the
// value. v must not be modified until Set returns.
//
// The error is [ErrTooLarge], [ErrConflict] (with [IfAbsent] or [IfVersion]), a
// [*PartialWriteError] if an owner did not confirm in time, [ErrUnavailable],
// [ErrClosed], or the error of ctx.
//
// After [ErrUnavailable], [ErrClosed] or the end of ctx, the write may have taken
// effect or may still do so. It never overwrites a write, Delete or Clear that the
// same Node starts after Set has returned. It can overwrite a write that another
// process makes in the next few seconds; use [IfVersion] to rule that out. See
// docs/CONSISTENCY.md.
func (c *Cache[V]) Set(ctx context.Context, key string, v V, opts ...SetOption) error {
	o, err := c.setOptions(opts)
	if err != nil {
		return err
	}
	w, err := c.newWrite(key, v, o)
	if err != nil {
		return err
	}
	c.write(ctx, w.Only())
	o.report(w)
	return c.errorOf(key, w.Err)
}

// SetMany is Set for several keys, with one request to each owner. The options
// hold for every key, and [ReportVersion] is of no use. When some keys failed the error is a [*KeysError].
func (c *Cache[V]) SetMany(ctx context.Context, values map[string]V, opts ...SetOption) error {
	o, err := c.setOptions(opts)
	if err != nil {
		return err
	}
	failed := make(map[string]error)
	var writes []*write.Write
	for key, v := range values {
		w, err := c.newWrite(key, v, o)
		if err != nil {
			failed[key] = err
			continue
		}
		writes = append(writes, w)
	}
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed[w.Key] = c.errorOf(w.Key, w.Err)
		}
	}
	return keysError(failed)
}

func (c *Cache[V]) setOptions(opts []SetOption) (*setOptions, error) {
	if len(opts) == 0 {
		return &c.usual, nil
	}
	o := new(c.usual)
	for _, opt := range opts {
		opt(o)
	}
	if o.ttl < 0 {
		return o, fmt.Errorf("peercache: WithTTL: %v is negative", o.ttl)
	}
	return o, nil
}

func (c *Cache[V]) newWrite(key string, v V, o *setOptions) (*write.Write, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if o.keep && !o.cond {
		return nil, errors.New("peercache: KeepTTL without IfVersion")
	}
	value, borrowed, err := c.encode(v, o)
	if err == nil {
		err = c.n.memory.CheckWrite(value)
	}
	if err != nil {
		return nil, prefix.Errorf("cache %q: key %q: %w", c.sp.Name, codec.ClipKey(key), err)
	}
	w := write.NewWrite(protocol.Write{
		Key: key, Tag: codec.IDOf(c.codec, c.tag, v), Value: value,
		Ttl: o.ttl, Idle: c.opts.IdleTTL, KeepTTL: o.keep, Cond: o.cond, Base: o.base,
	})
	w.Borrowed = borrowed
	return w, nil
}

// encode returns the bytes of a value. Those of a []byte that is merely set are borrowed until Set returns.
func (c *Cache[V]) encode(v V, o *setOptions) (value []byte, borrowed bool, err error) {
	if raw, ok := any(&v).(*[]byte); ok && c.tag == codec.BytesID && !c.linear && !o.cond {
		return *raw, true, nil
	}
	value, err = codec.Encode(c.codec, nil, v)
	return value, false, err
}

// write runs writes, and drops the near copies of their keys, with what was read while they were under way.
func (c *Cache[V]) write(ctx context.Context, writes []*write.Write) {
	if err := c.refuseWrite(ctx); err != nil {
		for _, w := range writes {
			w.Err = err
		}
		return
	}
	c.keeper.Write(ctx, c.sp, writes)
	for _, w := range writes {
		c.near.Forget(w.Key)
	}
}

// Update changes a key's value atomically: f gets the value that the cluster
// holds, and whether it holds one, and returns the new one. f may run several
// times; what it returned last was written. An error of f ends Update with that
// error, and nothing is changed. It never loads. The expiry stays as it is unless
// WithTTL says otherwise; a new key gets [Options].TTL.
func (c *Cache[V]) Update(ctx context.Context, key string, f func(old V, ok bool) (V, error), opts ...SetOption) error {
	_, err := c.UpdateAndGet(ctx, key, f, opts...)
	return err
}

// UpdateAndGet is [Cache.Update], and returns the value that it wrote, also beside [ErrPartialWrite].
func (c *Cache[V]) UpdateAndGet(ctx context.Context, key string, f func(old V, ok bool) (V, error), opts ...SetOption) (none V, err error) {
	o, err := c.setOptions(opts)
	if err != nil {
		return none, err
	}
	for round := 0; ; round++ {
		old, ok, err := c.LookupEntry(ctx, key)
		if err != nil {
			return none, err
		}
		if o.cond && old.Version.stamp != o.base {
			return none, c.errorOf(key, ErrConflict)
		}
		v, err := guarded(c, "Update", func() (V, error) { return f(old.Value, ok) })
		if err != nil {
			return none, err
		}
		now := *o
		now.cond, now.base = true, old.Version.stamp
		w, err := c.newWrite(key, v, &now)
		if err != nil {
			return none, err
		}
		w.KeepTTL = ok && !o.hasTTL
		c.write(ctx, w.Only())
		if w.Err == nil || errors.Is(w.Err, ErrPartialWrite) {
			o.report(w)
			return v, c.errorOf(key, w.Err)
		}
		if !errors.Is(w.Err, ErrConflict) || ctx.Err() != nil {
			return none, c.errorOf(key, w.Err)
		}
		write.Backoff(ctx, round)
	}
}

// Delete removes keys. When it returns nil no owner that is living holds them,
// and no load that was under way brings them back. Errors are those of Set;
// for several keys a [*KeysError]. A key that has no value is no error.
func (c *Cache[V]) Delete(ctx context.Context, keys ...string) error {
	failed := make(map[string]error)
	writes := make([]*write.Write, 0, len(keys))
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			failed[key] = err
			continue
		}
		writes = append(writes, write.NewWrite(protocol.Write{Key: key, Flags: protocol.FlagTombstone}))
	}
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed[w.Key] = c.errorOf(w.Key, w.Err)
		}
	}
	if len(keys) == 1 {
		return failed[keys[0]]
	}
	return keysError(failed)
}

// Clear removes all keys of the cache in the whole cluster. A value that is
// written while Clear runs may or may not be removed. A value that is written
// after Clear has returned nil is never removed. The errors are those of
// [Cache.Set], and so is the effect of a call that has failed.
func (c *Cache[V]) Clear(ctx context.Context) error {
	err := c.refuseWrite(ctx)
	if err == nil {
		c.near.Clear()
		err = c.keeper.Clear(ctx, c.sp)
		c.near.Clear()
	}
	if err != nil {
		return prefix.Errorf("cache %q: clear: %w", c.sp.Name, publicError(err))
	}
	return nil
}

// Stats returns the cache's counters on this node.
func (c *Cache[V]) Stats() CacheStats { return c.n.cacheStats(c.sp) }
