package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

// client executes one client's calls on the given node. It returns early when
// the world stops its clients.
func (w *World) client(number int, m *member, calls []Call) {
	for i, c := range calls {
		time.Sleep(c.Think)
		caches, instant, ok := w.beginCall(m)
		if !ok {
			return
		}
		ctx, cancel := w.callContext(c.Kind)
		r := &caller{w: w, m: m, client: number, cache: caches[c.Cache], call: c, start: instant}
		if c.Kind == Increment {
			r.cache = caches[cacheStore] // leads to the node
		}
		r.do(ctx, fmt.Sprintf("c%d.%d", number, i))
		cancel()
	}
}

// callContext returns the context for a call of the given kind, with the
// deadline that the script specifies.
func (w *World) callContext(kind Kind) (context.Context, context.CancelFunc) {
	s := w.script
	switch {
	case s.NoDeadline:
		ctx, cancel := context.WithCancel(context.Background())
		// Cancel eventually so that the run terminates, without exposing a
		// deadline to the call.
		time.AfterFunc(noDeadlineCutoff, cancel)
		return ctx, cancel
	case s.WriteTimeout > 0 && !kind.reads():
		return context.WithTimeout(context.Background(), s.WriteTimeout)
	case s.Large:
		return context.WithTimeout(context.Background(), largeCallTimeout)
	}
	return context.WithTimeout(context.Background(), callTimeout+s.Timeout)
}

// A caller executes one Call and records its outcome in the history.
type caller struct {
	w      *World
	m      *member
	client int
	cache  *peercache.Cache[string]
	call   Call
	start  Instant // instant at which the call started
	// hurriedUntil is the deadline of a read with the fault loadHurried.
	hurriedUntil time.Time
}

// newOp returns an Op for one key of the current call.
func (r *caller) newOp(kind Kind, key string) *Op {
	return &Op{Client: r.client, Node: r.m.number, Kind: kind, Cache: r.call.Cache, Key: key, Call: r.start}
}

// finish sets the return instant of ops and adds them to the history. The
// caller's next Op starts at the same instant.
func (r *caller) finish(ops ...*Op) {
	instant := r.w.endCall(r.m)
	for _, op := range ops {
		op.Return = instant
	}
	r.start = instant
	r.w.history.add(ops...)
}

func (r *caller) do(ctx context.Context, id string) {
	key := r.call.Keys[0]
	value := withTags(id, r.call.Tags)
	mayLoad := r.call.Kind == Get || r.call.Kind == GetMany
	if mayLoad && r.call.Fault == loadHurried {
		var cancel context.CancelFunc
		ctx, cancel = r.hurry(ctx)
		defer cancel()
	}
	if mayLoad && hasLoader(r.call.Cache) {
		keys := r.call.Keys
		if r.call.Kind == Get {
			keys = keys[:1]
		}
		defer r.w.beginRead(ctx, r.m, r.call.Cache, keys)()
	}
	if mayLoad && r.w.script.Source.PerCall && hasLoader(r.call.Cache) {
		r.getOrLoad(ctx, id)
		return
	}
	switch r.call.Kind {
	case Get:
		v, source, err := r.cache.GetWithSource(ctx, key)
		if source == peercache.SourceNear && !r.owns(key) {
			r.w.leasedHits.Add(1)
			if r.m.isAside.Load() {
				r.w.asideHits.Add(1)
			}
		}
		if r.ranOutOfTime(err) {
			r.finish()
			return
		}
		op := r.newOp(Get, key)
		op.recordRead(v, err == nil, err)
		op.Stale = source == peercache.SourceStale
		r.finish(op)
	case Lookup:
		v, ok, err := r.cache.Lookup(ctx, key)
		op := r.newOp(Lookup, key)
		op.recordRead(v, ok, err)
		r.finish(op)
	case GetMany:
		r.finishGetMany(r.cache.GetMany(ctx, r.call.Keys))
	case Set:
		op := r.newOp(Set, key)
		op.Value = value
		op.TTL = r.call.TTL
		op.recordWrite(r.cache.Set(ctx, key, r.pad(value), r.options()...))
		r.finish(op)
	case Increment:
		r.increment(ctx, key)
	case SetMany:
		r.setMany(ctx, id)
	case Delete:
		op := r.newOp(Delete, key)
		op.recordWrite(r.cache.Delete(ctx, key))
		r.finish(op)
	case Clear:
		r.finishForAllKeys(r.cache.Clear(ctx))
	case DeleteTag:
		r.finishForAllKeys(r.cache.DeleteTag(ctx, append(strings.Split(r.call.Tags, ""), r.call.UnusedTags...)...))
	case Refresh:
		r.refresh(ctx, key)
	case Update:
		op := r.newOp(Update, key)
		op.Value = id
		_, err := r.cache.Update(ctx, key, func(old string, _ bool) (string, error) {
			op.Old = unpad(old)
			op.Value = withTags(id, tagsOf(op.Old)) // Update keeps the entry's tags.
			return r.pad(op.Value), nil
		})
		op.recordWrite(err)
		r.finish(op)
	case IfAbsent:
		op := r.newOp(IfAbsent, key)
		op.Value = value
		op.TTL = r.call.TTL
		op.recordWrite(r.cache.Set(ctx, key, r.pad(value), append(r.options(), peercache.IfAbsent())...))
		r.finish(op)
	case IfVersion:
		r.ifVersion(ctx, key, value)
	}
}

// finishForAllKeys records the result of a Clear or DeleteTag.
func (r *caller) finishForAllKeys(err error) {
	var ops []*Op
	for _, k := range r.call.Keys {
		op := r.newOp(r.call.Kind, k)
		op.Tags = r.call.Tags
		op.recordWrite(err)
		ops = append(ops, op)
	}
	r.finish(ops...)
}

// refresh calls Refresh, unless the caller's node has no loader.
func (r *caller) refresh(ctx context.Context, key string) {
	if slices.Contains(r.w.script.Loaderless, r.m.number) || r.w.script.Source.PerCall {
		return
	}
	op := r.newOp(Refresh, key)
	v, err := r.cache.Refresh(ctx, key)
	op.Value = unpad(v)
	if !errors.Is(err, peercache.ErrNotFound) {
		op.recordWrite(err)
	}
	r.finish(op)
}

// owns reports whether the caller's node is an owner of key. On any other node,
// a near cache hit comes from a leased copy.
func (r *caller) owns(key string) bool {
	node := r.cache.Node()
	return slices.ContainsFunc(node.Owners(r.call.Cache, key), func(m peercache.Member) bool {
		return m.Incarnation == node.Self().Incarnation
	})
}

// pad extends value to the length required for the call's cache.
func (r *caller) pad(value string) string {
	if r.call.Cache == cacheFull {
		return value + "|" + strings.Repeat(".", int(shardOf("", value)%8)*100)
	}
	if r.call.isBallast() {
		return r.w.padBallast(value)
	}
	return r.w.pad(value)
}

func (r *caller) options() (options []peercache.SetOption) {
	if r.call.TTL != 0 {
		options = append(options, peercache.WithTTL(r.call.TTL))
	}
	if r.call.Tags != "" {
		options = append(options, peercache.WithTags(strings.Split(r.call.Tags, "")...))
	}
	return options
}

func (r *caller) finishGetMany(values map[string]string, err error) {
	errs := errorsByKey(err, r.call.Keys)
	var ops []*Op
	for _, k := range r.call.Keys {
		if r.ranOutOfTime(errs[k]) {
			continue
		}
		op := r.newOp(GetMany, k)
		op.Fault = r.call.Fault
		v, ok := values[k]
		op.recordRead(v, ok, errs[k])
		ops = append(ops, op)
	}
	r.finish(ops...)
}

func (r *caller) setMany(ctx context.Context, id string) {
	values := make(map[string]string)
	for _, k := range r.call.Keys {
		values[k] = r.pad(withTags(id+"."+k, r.call.Tags))
	}
	errs := errorsByKey(r.cache.SetMany(ctx, values, r.options()...), r.call.Keys)
	var ops []*Op
	for _, k := range r.call.Keys {
		op := r.newOp(SetMany, k)
		op.Value = unpad(values[k])
		op.recordWrite(errs[k])
		ops = append(ops, op)
	}
	r.finish(ops...)
}

// ifVersion looks up key and then writes it on the condition that its version
// has not changed.
func (r *caller) ifVersion(ctx context.Context, key, value string) {
	e, ok, err := r.cache.LookupEntry(ctx, key)
	look := r.newOp(Lookup, key)
	look.recordRead(e.Value, ok, err)
	r.finish(look)
	if err != nil {
		return
	}
	op := r.newOp(IfVersion, key)
	op.Value = value
	op.Old = unpad(e.Value)
	op.TTL = r.call.TTL
	op.recordWrite(r.cache.Set(ctx, key, r.pad(value), append(r.options(), peercache.IfVersion(e.Version))...))
	r.finish(op)
}

// errorsByKey splits the error of a batch call into one error per key.
func errorsByKey(err error, keys []string) map[string]error {
	errs := make(map[string]error)
	if keysErr, ok := errors.AsType[*peercache.KeysError](err); ok {
		return keysErr.Errs
	}
	for _, k := range keys {
		errs[k] = err
	}
	return errs
}

// recordRead stores the result of a read in op.
func (op *Op) recordRead(value string, ok bool, err error) {
	switch {
	case err == nil && ok:
		op.Value = unpad(value)
	case err == nil, errors.Is(err, peercache.ErrNotFound), errors.Is(err, errNoRows):
	default:
		op.Outcome = NoEffect
		op.Err = err
	}
}

// recordWrite sets op's outcome from the error that a write returned.
func (op *Op) recordWrite(err error) {
	op.Err = err
	switch {
	case err == nil:
	case errors.Is(err, peercache.ErrConflict),
		errors.Is(err, peercache.ErrTooLarge),
		errors.Is(err, peercache.ErrFull):
		op.Outcome = NoEffect
	default:
		op.Outcome = Unknown
	}
}
