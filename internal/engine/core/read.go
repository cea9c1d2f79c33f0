package core

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/near"
)

// A read tries these places in order, and the functions below follow that order:
//
//  1. the near cache of decoded values, which Cache.Get has already checked;
//  2. the local store, if this node owns the key (getFromStore);
//  3. the owners of the key, and then the loader (getFromEngine, read.Reader.Find).
//
// The hash parameter of these functions is the key's hash in the near cache. They may
// decode a value into their scratch parameter; see Handle.Scratch.

// Loading says how a read loads a missing key. The zero value does not load it.
type Loading struct {
	Load  bool // whether to use the cache's loader
	Batch bool // whether the call takes several keys
	// Own and Opts are the caller's own function and options, which it has passed to
	// GetOrLoad or GetManyOrLoad.
	Own  OwnLoader
	Opts ApplyOptions
}

// mayLoad reports whether the read loads a missing key, with either kind of loader.
func (how *Loading) mayLoad() bool { return how.Load || how.Own.isSet() }

// readOptions returns the options for a call that needs the engine from now on.
func readOptions(how *Loading) read.Options {
	o := read.Options{Load: how.Load, Lease: true}
	if how.mayLoad() {
		o.Began = time.Now()
	}
	return o
}

// An Answer is the result of reading one key. It is zero if no value was found.
type Answer struct {
	Value     any
	From      read.Source
	Shared    bool // whether other callers may also receive the value
	lookAgain bool // see read.Result.LookAgain
}

// maxSharedMisses limits how often one call waits for another call to fill the near cache.
// Constant writes could otherwise starve it.
const maxSharedMisses = 3

// Get reads a key that was not in the near cache. After an error, the answer is zero.
func (h *Handle) Get(ctx context.Context, hash uint64, key string, how Loading, scratch any) (Answer, error) {
	c := h.impl.(*core)
	var o read.Options
	for attempt := 0; ; attempt++ {
		if a := c.getFromStore(ctx, hash, key, scratch); a.Value != nil {
			return a, nil
		}
		if attempt == 0 {
			o = readOptions(&how)
		}
		o.Near = nil
		if attempt < maxSharedMisses && !c.hits.Declines(ctx) {
			o.Near = nearCache{c}
		}
		a, err := c.getFromEngine(ctx, hash, key, &how, o, scratch)
		if !a.lookAgain {
			return a, err
		}
		if e, _ := c.hits.Near(ctx, key, how.mayLoad()); e != nil {
			return c.nearAnswer(e), nil
		}
	}
}

// nearAnswer returns the answer for a hit in the near cache.
func (c *core) nearAnswer(e *near.Entry) Answer {
	if e.Kind != near.Plain {
		return Answer{}
	}
	return Answer{Value: c.near.Value(e), From: read.SourceNear, Shared: true}
}

// A readBuffer is pooled scratch space for an encoded value that is being
// decoded. Larger values are allocated separately.
type readBuffer [4 << 10]byte

// getFromStore reads a key from the local store. The answer is zero if this node cannot
// serve the read by itself.
func (c *core) getFromStore(ctx context.Context, hash uint64, key string, scratch any) Answer {
	if c.hits.Declines(ctx) {
		return Answer{}
	}
	var hit read.LocalHit
	if v, isBytes := scratch.(*[]byte); isBytes && c.values.codecID == codec.BytesID {
		// The store returns a copy, so the bytes need no decoding.
		data, ok := c.hits.Local(&hit, hash, key, nil, c.near.WeakThreshold())
		if hit.Skipped() {
			return c.getLarge(ctx, hash, key, scratch)
		}
		if !ok {
			return Answer{}
		}
		*v = slices.Clip(data) // callers may share the slice, so append must reallocate
		return c.localAnswer(&hit, hash, key, v, len(data))
	}
	buf, _ := c.n.buffers.Get().(*readBuffer)
	if buf == nil {
		buf = new(readBuffer)
	}
	defer c.n.buffers.Put(buf)
	data, ok := c.hits.Local(&hit, hash, key, buf[:0], c.near.WeakThreshold())
	if hit.Skipped() {
		return c.getLarge(ctx, hash, key, scratch)
	}
	if !ok {
		return Answer{}
	}
	if len(data) > len(buf) && !c.near.Raw {
		return c.decodeShared(hit, hash, key, data)
	}
	if err := c.values.decode(c.values.codecID, data, scratch); err != nil {
		return Answer{}
	}
	return c.localAnswer(&hit, hash, key, scratch, len(data))
}

// getLarge is like getFromStore for a value that the near cache keeps weakly. One caller
// copies the value while the other callers wait. They receive the value only through an
// ordinary hit, because the copy may be older than their calls. The answer is zero if
// ctx ends a wait.
func (c *core) getLarge(ctx context.Context, hash uint64, key string, scratch any) Answer {
	done := make(chan struct{})
	defer close(done)
	defer c.copying.CompareAndDelete(hash, done)
	for range maxSharedMisses {
		other, busy := c.copying.LoadOrStore(hash, done)
		if busy {
			select {
			case <-other.(chan struct{}):
			case <-ctx.Done():
				return Answer{}
			}
		}
		// Look even without a wait, because another caller may have just finished.
		if e, _ := c.hits.Near(ctx, key, true); e != nil {
			return c.nearAnswer(e)
		}
		if !busy {
			break
		}
	}

	var hit read.LocalHit
	data, ok := c.hits.Local(&hit, hash, key, nil, math.MaxInt)
	if !ok {
		return Answer{}
	}
	near.Alias(scratch, data)
	c.near.Deduplicate(hash, scratch)
	a := c.localAnswer(&hit, hash, key, scratch, len(data))
	a.Shared = true
	return a
}

// localAnswer counts a hit in the local store, adds its value v to the near cache if the
// key is hot, and returns the answer. size is the length of the encoded value.
func (c *core) localAnswer(hit *read.LocalHit, hash uint64, key string, v any, size int) Answer {
	a := Answer{Value: v, From: read.SourceStore}
	if !c.hits.Count(hit, size) {
		return a
	}
	generation, cp, ok := c.hits.Generation(hit)
	if ok {
		cp.Size = c.heapSize(v, size)
		cp.OwnBuffer = true
		c.near.Put(hash, key, v, generation, cp)
		a.Shared = true
	}
	return a
}

// decodeShared decodes and counts a large value from the local store. Concurrent callers
// that have read the same version share the work and the result.
func (c *core) decodeShared(hit read.LocalHit, hash uint64, key string, data []byte) Answer {
	first := false
	v, err, _ := c.decodes.Do(hit.ID(), func() (any, error) {
		first = true
		v := c.values.newValue()
		if err := c.values.decode(c.values.codecID, data, v); err != nil {
			return nil, err
		}
		c.localAnswer(&hit, hash, key, v, len(data))
		return v, nil
	})
	if err != nil {
		return Answer{}
	}
	if !first {
		c.hits.Count(&hit, len(data))
	}
	return Answer{Value: v, From: read.SourceStore, Shared: true}
}

// getFromEngine reads a key from its owners, or loads it. If o.Near is set, the call may
// wait for a concurrent call to fill the near cache, and then sets lookAgain.
func (c *core) getFromEngine(
	ctx context.Context, hash uint64, key string, how *Loading, o read.Options, scratch any,
) (Answer, error) {
	if err := checkKey(key); err != nil {
		return Answer{}, err
	}
	ticket := c.ticket(hash, key, c.n.Local.Clock.Elapsed())
	start, r := c.beginRead(ctx)
	switch {
	case r.Err != nil:
	case how.Own.isSet():
		r = c.findOrLoad(ctx, key, o, how)
	default:
		r = c.find(ctx, key, o)
	}
	if r.LookAgain {
		return Answer{lookAgain: true}, nil
	}

	v, usable := c.decodeResult(&r, scratch, mayAlias)
	if !usable {
		if r.Provenance == read.FromFallback {
			// The call has waited for a load that has failed, which Spent does not count. The
			// reload must not get a second LoadTimeout.
			r.Spent = c.n.Local.Pauses.Since(start.at)
		}
		r = c.reloadKey(ctx, key, r, how)
		v = r.Decoded
	}

	c.endRead(ctx, start, c.n.Local.Pauses.Since(start.at), key, &r)
	if r.Err != nil || r.OwnErr() != nil {
		return Answer{}, c.readError(ctx, &r, how.Own.isSet())
	}
	if r.Found && r.Provenance == read.FromOwnLoader && r.Lease != nil {
		c.storeOwnValue(key, &r, ticket)
	}
	return c.engineAnswer(key, v, &r, ticket), nil
}

// engineAnswer adds the result r of a successful read to the near cache, if that is
// allowed, and returns the answer. v is the decoded value of r.
func (c *core) engineAnswer(key string, v any, r *read.Result, t read.Ticket) Answer {
	switch {
	case !r.Found:
		c.storeAbsence(key, r, t)
		return Answer{}
	case r.Provenance == read.FromOwnLoader:
		return Answer{Value: v, From: read.SourceLoad}
	}
	isNew := r.Decoded == nil // Otherwise v is already shared, and may be a loader's memory.
	if isNew && !c.linear {
		c.near.Deduplicate(t.Hash, v)
	}
	c.storeNear(key, v, isNew, r, t)
	return Answer{Value: v, From: r.Source(), Shared: true}
}

// A readStart is the state of the node at the start of a read.
type readStart struct {
	at        clock.Instant
	recovered uint64 // see Membership.BeginRead
}

// beginRead returns the start of a read through the engine. It sets r.Err
// if ctx is done or the cache cannot serve. Without this check, a fast request
// or load could succeed for a caller that has already been canceled.
func (c *core) beginRead(ctx context.Context) (start readStart, r read.Result) {
	start.at = c.n.Local.Pauses.Instant()
	if !c.linear {
		start.recovered = c.n.Membership.BeginRead(ctx)
	}
	r.Err = cmp.Or(c.checkServing(), ctx.Err())
	return start, r
}

// confirmMiss returns an error if a key that a read has not found may exist on the other
// side of a partition; see Config.MinClusterSize.
func (c *core) confirmMiss(ctx context.Context, start readStart) error {
	if c.linear {
		return nil
	}
	return c.n.Membership.ConfirmMiss(ctx, start.recovered)
}

// endRead records a finished read in the statistics. If a loader has made the read, it
// also records the entry as a dependency of that load.
//
// If the read found no value and the cache has been closed, endRead only sets r.Err to
// ErrClosed. For a miss, it sets r.Err if the node reaches fewer than
// Config.MinClusterSize members.
func (c *core) endRead(ctx context.Context, start readStart, took time.Duration, key string, r *read.Result) {
	if !r.Found && c.ctx.Err() != nil {
		r.Err = protocol.ErrClosed
		return
	}
	if r.Err == nil && !r.Found && r.Entry.Flags&protocol.FlagNegative == 0 {
		r.Err = c.confirmMiss(ctx, start)
	}
	c.n.Reader.RecordGet(ctx, c.ns, took, r)
	c.ns.RecordRead(key, 1)
	load.ReadsFrom(ctx).Add(c.ns, &r.Entry)
}

// find reads a key through the engine, which gets a copy of the key.
func (c *core) find(ctx context.Context, key string, o read.Options) read.Result {
	if o.Load {
		task.GrowStack()
	}
	return c.engine.Find(ctx, c.ns, strings.Clone(key), o)
}

// findEntry reads the encoded entry of a key. It bypasses the near cache and
// does not call the loader.
func (c *core) findEntry(ctx context.Context, key string) read.Result {
	start, r := c.beginRead(ctx)
	if r.Err == nil {
		r = c.find(ctx, key, read.Options{})
	}
	c.endRead(ctx, start, c.n.Local.Pauses.Since(start.at), key, &r)
	return r
}

// findMany reads the encoded entries of keys, bypassing the near cache. The
// results are in the order of keys, and the caller must pass them to endRead. The
// engine may keep the keys.
func (c *core) findMany(ctx context.Context, keys []string, o read.Options) (readStart, []read.Result) {
	start, r := c.beginRead(ctx)
	if r.Err != nil {
		return start, slices.Repeat([]read.Result{r}, len(keys))
	}
	return start, c.engine.FindMany(ctx, c.ns, keys, o)
}

// A batch collects the outcomes of the keys of one getMany.
type batch struct {
	found  func(key string, a Answer) error
	failed KeyErrors
}

// add records the answer for a key.
func (b *batch) add(key string, a Answer) {
	if a.Value == nil {
		return
	}
	if err := b.found(key, a); err != nil {
		b.failed.add(key, err)
	}
}

// GetMany calls found for each key that has a value, and returns the errors of the other
// keys and of found. found may keep the key, but must copy the value out of the answer.
func (h *Handle) GetMany(
	ctx context.Context, keys []string, how Loading, scratch any, found func(key string, a Answer) error,
) KeyErrors {
	c := h.impl.(*core)
	b := batch{found: found}
	c.n.Local.Pauses.CoarseNow() // Detect a pause of the process before using the near cache.
	now := c.n.Local.Clock.Elapsed()

	keys = clone.Packed(keys)
	missed := keys[:0]
	var tickets []read.Ticket // parallel to missed
	for i, key := range keys {
		e, hash := c.hits.Near(ctx, key, how.mayLoad())
		if e != nil {
			b.add(key, c.nearAnswer(e))
			continue
		}
		if err := checkKey(key); err != nil {
			b.failed.add(key, err)
			continue
		}
		if tickets == nil {
			tickets = make([]read.Ticket, 0, len(keys)-i)
		}
		missed = append(missed, key)
		tickets = append(tickets, c.ticket(hash, key, now))
	}
	if len(missed) > 0 || len(b.failed) > 0 {
		c.getManyFromEngine(ctx, missed, tickets, &how, scratch, &b)
	}
	return b.failed
}

// getManyFromEngine is like getFromEngine for several keys, and adds the outcomes to b. It differs
// in three ways:
//
//   - Its keys are reloaded together. If the load of any key has timed out or has left a fallback,
//     the whole time of the call counts as spent on loads.
//   - A key that the caller's own loader has omitted is absent, and needs no Result.OwnErr.
//   - It does not call storeOwnValue, because the report of a batch requests no leases.
func (c *core) getManyFromEngine(
	ctx context.Context, keys []string, tickets []read.Ticket, how *Loading, scratch any, b *batch,
) {
	arena := c.n.Reader.NewArena()
	defer arena.Release()
	o := readOptions(how)
	o.Arena = arena
	start, results := c.findManyOrLoad(ctx, keys, o, how)
	took := c.n.Local.Pauses.Since(start.at)
	finish := func(key string, v any, r *read.Result, t read.Ticket) {
		c.endRead(ctx, start, took, key, r)
		if r.Err != nil {
			b.failed.add(key, c.readError(ctx, r, how.Own.isSet()))
			return
		}
		b.add(key, c.engineAnswer(key, v, r, t))
	}

	var spent time.Duration          // time spent on loads; set only after a timeout or a fallback
	unusable := make(map[string]int) // index in results; a map, because reload needs distinct keys
	for i := range results {
		r := &results[i]
		timedOut := errors.Is(r.Err, protocol.ErrLoad) && errors.Is(r.Err, context.DeadlineExceeded)
		if timedOut || r.Provenance == read.FromFallback {
			spent = took
		}
		if v, usable := c.decodeResult(r, scratch, mustCopy); usable {
			finish(keys[i], v, r, tickets[i])
		} else {
			unusable[keys[i]] = i
		}
	}
	if len(unusable) == 0 {
		return
	}

	var reloadKeys []string
	var reloaded []read.Result
	for _, i := range slices.Sorted(maps.Values(unusable)) {
		reloadKeys = append(reloadKeys, keys[i])
		reloaded = append(reloaded, results[i])
	}
	reloaded = c.reload(ctx, reloadKeys, reloaded, spent, how)
	took = c.n.Local.Pauses.Since(start.at)
	for i, key := range reloadKeys {
		finish(key, reloaded[i].Decoded, &reloaded[i], read.Ticket{})
	}
}

// Refresh implements Cache.Refresh, and returns a shared value.
func (h *Handle) Refresh(ctx context.Context, key string) (any, error) {
	c := h.impl.(*core)
	switch {
	case c.linear:
		return nil, protocol.Errorf("cache %q: Refresh is not supported by Linearizable caches", c.ns.Name)
	case !c.hasLoader:
		return nil, protocol.Errorf("cache %q: Refresh requires Options.Load or Options.LoadMany", c.ns.Name)
	}
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if err := c.checkWritable(ctx); err != nil {
		return nil, c.wrapError(err)
	}
	r := c.n.Reader.Refresh(ctx, c.ns, strings.Clone(key))
	load.ReadsFrom(ctx).Add(c.ns, &r.Entry)
	c.near.Invalidate(key)
	r.Err = c.acknowledge(ctx, r.Err)
	v, usable := c.decodeResult(&r, c.values.newValue(), mustCopy)
	if !usable {
		r = c.reloadKey(ctx, key, r, &Loading{Load: true})
		v = r.Decoded
	}
	switch {
	case r.Err != nil:
		return nil, c.wrapError(r.Err)
	case !r.Found:
		return nil, protocol.ErrNotFound
	}
	return v, nil
}
