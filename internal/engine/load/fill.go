package load

import (
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

// This file turns the results of a loader into stored entries.

// finish stores and replicates the loaded values, and ends their flights. It returns an
// error for each value that was too large to be stored.
func (l *Loader) finish(ns *store.Namespace, flights []*flight, outcomes []protocol.Loaded) (tooLarge []error) {
	results, pending := l.storeOutcomes(ns, flights, outcomes, true)
	pending.wait()
	return l.endWith(flights, outcomes, results)
}

// pendingFills holds the waits that must precede the end of stored loads; see Cluster.
type pendingFills struct{ replicas, absences func() }

func (p pendingFills) isEmpty() bool { return p.replicas == nil && p.absences == nil }

func (p pendingFills) wait() {
	if p.replicas != nil {
		p.replicas()
	}
	if p.absences != nil {
		p.absences()
	}
}

// endWith ends the flights with the given results. It returns the same errors as
// finish.
func (l *Loader) endWith(flights []*flight, outcomes []protocol.Loaded, results []Result) (tooLarge []error) {
	l.mu.Lock()
	for i, f := range flights {
		l.recordOutcomeLocked(f, &outcomes[i])
		if outcomes[i].Err == nil {
			l.endSeriesLocked(f, results[i])
			// Once the load of a Refresh has succeeded, the older loads of the key are
			// outdated.
			for f.intent == protocol.RefreshNow && f.previous != nil {
				l.invalidateLocked(f.previous)
			}
		}
		l.endLocked(f, results[i])
		if err := results[i].tooLarge; err != nil {
			tooLarge = append(tooLarge, err)
		}
	}
	grown := l.failures.bytes - l.chargedBytes
	l.chargedBytes = l.failures.bytes
	l.mu.Unlock()
	if grown != 0 {
		l.memory.AddOverhead(grown)
	}
	return tooLarge
}

// storeOutcomes stores and replicates the outcomes of flights, and returns the results for
// their waiters. loadedHere tells whether the loader has run in this process. The caller must call
// pending.wait.
func (l *Loader) storeOutcomes(
	ns *store.Namespace, flights []*flight, outcomes []protocol.Loaded, loadedHere bool,
) (results []Result, pending pendingFills) {
	results = make([]Result, len(flights))
	var fills []Fill
	for i, f := range flights {
		loaded := &outcomes[i]
		results[i].Loaded = loaded
		results[i].LoadedHere = loadedHere
		results[i].Err = loaded.Err
		results[i].asOf = f.asOf
		if protocol.IsAnswer(loaded.Err) { // Remove the old value, but cache nothing.
			loaded = &protocol.Loaded{Absent: true, TTL: -1, LoadPolicy: loaded.LoadPolicy, Inputs: loaded.Inputs}
		} else if loaded.Err != nil {
			continue
		}
		if fill, ok := l.fill(f, loaded, &results[i]); ok {
			fill.Key = f.key
			fill.Seq = l.store.Vectors.NextSeq(ring.ShardOf(ns.Keyspace, f.key))
			fills = append(fills, fill)
		}
	}
	if len(fills) > 0 {
		pending.replicas = l.cluster.ReplicateFills(ns, fills)
		pending.absences = l.cluster.PendingAbsences(ns, fills)
	}
	return results, pending
}

// fill sets *r to the result of a successful load, and updates the store. It
// returns the entry that it has stored, if any, which is a tombstone if the
// result displaces an older entry but cannot be cached itself.
func (l *Loader) fill(f *flight, loaded *protocol.Loaded, r *Result) (fill Fill, stored bool) {
	l.mu.Lock()
	order := f.order
	replacesValue := f.replacesValue
	l.mu.Unlock()
	now := l.local.Clock.Elapsed()
	e := &r.Entry
	e.Order = order
	e.CodecID = loaded.CodecID
	e.Value = loaded.Value
	if loaded.Absent {
		e.Flags = protocol.FlagNegative
		e.Value = nil
	}
	meta := protocol.Metadata{Tags: loaded.Tags, LagEnd: loaded.Inputs.LagEnd, Extensions: loaded.Fingerprint.AddTo("")}
	// The version of a Refresh may rise after its load has started; see overtakeTouch.
	asOf := l.inheritedAge(f.asOf, loaded)
	if meta.Tags != "" && (asOf < order.Load.Time || f.intent == protocol.RefreshNow) {
		meta.AsOf = asOf
	}
	if f.isReplacement {
		meta.Extensions = protocol.AsReplacement(meta.Extensions)
	}
	switch f.mode {
	case Reload:
		meta.LagEnd = protocol.Earlier(meta.LagEnd, l.substituteEnd(f, loaded, now))
		if setLifetime(e, loaded, meta, now) && l.isValid(f) {
			f.reloader.Substitutes().Put(f.key, f.replaces.Order.Load, *e)
		} else {
			f.reloader.Substitutes().Delete(f.key, f.replaces.Order.Load)
		}
	case Owner:
		old, hasOld := l.store.Head(f.ns, f.key)
		displaces := hasOld && !old.IsTombstone()
		if !hasOld {
			// This node may lack a value that the replicas still have. If the key is absent, that value must
			// not become a fallback.
			forbidsFallback := loaded.Absent && loaded.StaleIfError != 0
			displaces = replacesValue || (forbidsFallback && l.store.MayLackLoadedValues(f.ns))
		}
		if displaces && old.Order.Load.Compare(order.Load) < 0 {
			e.Order.Write = order.Write.Successor()
		}
		meta.LagEnd = protocol.Earlier(meta.LagEnd, l.lagEnd(f, order.Write, loaded, &old, now))
		cacheable := setLifetime(e, loaded, meta, now) && !l.store.Tags.MayHaveDropped(meta.Tags, f.asOf, 0)
		if cacheable {
			r.cached, r.tooLarge = l.storeFill(f, e)
		}
		if r.cached {
			return Fill{Entry: *e, Removes: loaded.Absent && displaces}, true
		}
		if displaces || f.intent == protocol.RefreshNow {
			fill = Fill{Removes: true, Entry: protocol.Entry{
				Order: e.Order, Flags: protocol.FlagTombstone, Expires: now + store.TombstoneTime,
			}}
			stored, _ = l.storeFill(f, &fill.Entry)
			e.Order = fill.Entry.Order
		}
	}
	// Mark the entry as expired, so that no other member caches it.
	e.SetLifetime(now, max(now, 1), 0, 0, meta)
	return fill, stored
}

// setLifetime sets the expiry and the metadata of a loaded entry, and reports
// whether the entry may be cached.
func setLifetime(e *protocol.Entry, loaded *protocol.Loaded, meta protocol.Metadata, now time.Duration) bool {
	end := protocol.Earlier(meta.LagEnd, loaded.Expiry)
	uncacheable := loaded.TTL < 0 || (loaded.TTL == 0 && loaded.Absent)
	expired := end != 0 && end <= now
	if uncacheable || expired {
		return false
	}
	if loaded.TTL > 0 {
		end = protocol.Earlier(end, now+min(loaded.TTL, protocol.MaxTTL))
	}
	if at := now + loaded.RefreshAfter; loaded.RefreshAfter > 0 && (end == 0 || at < end) {
		meta.RefreshAt = at
	}
	if loaded.Absent {
		e.SetLifetime(now, end, 0, 0, meta)
	} else {
		e.SetLifetime(now, end, loaded.Idle, loaded.StaleIfError, meta)
	}
	return true
}

// roundingMargin allows for the millisecond resolution of timestamps and of
// stored expiry times.
const roundingMargin = 2 * time.Millisecond

// lagEnd handles Options.SourceLag. If the load f started so soon after a change
// of its key that the source may not have had the change yet, lagEnd returns the
// time at which the source will have caught up. Otherwise it returns 0. base is
// the key's Write version before the load, and old is the entry that the load
// replaces, if any.
func (l *Loader) lagEnd(
	f *flight, base version.Version, loaded *protocol.Loaded, old *protocol.Entry, now time.Duration,
) time.Duration {
	if loaded.SourceLag == 0 {
		return 0
	}
	tags := loaded.Tags
	if loaded.Absent {
		// The missing value could have any tag.
		tags = protocol.TagsOf(protocol.AnyTag(f.ns.Keyspace))
	}
	changed := max(l.store.Tags.DeletedAt(tags), l.store.Tags.DeletedAt(old.Tags()), l.store.SweptAt(f.ns, f.key))
	// A Refresh starts no SourceLag period, but replaces the Write version that
	// held the time of the last change. Use the refreshed entry's LagEnd instead.
	var inherited time.Duration
	if !base.IsFromWrite() && old.Order.Write == base && !old.IsTombstone() {
		inherited = old.LagEnd()
	} else {
		changed = max(changed, base.Time)
	}
	caughtUp := version.After(changed, loaded.SourceLag+clock.MaxSkew-roundingMargin)
	if changed == 0 || f.asOf>>version.CounterBits >= caughtUp>>version.CounterBits {
		return inherited
	}
	// The change is in the past, even if a fast clock has given it a later timestamp.
	remaining := min(l.local.HLC.Ahead(caughtUp), loaded.SourceLag+clock.MaxSkew-roundingMargin)
	return max(now+remaining, inherited, 1)
}

// storeFill stores a loaded value and reports whether it succeeded. The value
// is not stored if its flight has been invalidated, or if it is too large, which
// is the only error. storeFill may increase e.Order.
func (l *Loader) storeFill(f *flight, e *protocol.Entry) (bool, error) {
	for l.isValid(f) {
		err := l.memory.CheckValueLen(e.ValueLen())
		var current store.KeyVersion
		var stored bool
		if err == nil && f.intent == protocol.RefreshNow {
			stored, err = l.storeRefresh(f, e)
		} else if err == nil {
			current, stored, err = l.store.Apply(f.ns, f.key, *e, store.FromRequest)
		}
		if errors.Is(err, protocol.ErrTooLarge) {
			return false, err
		}
		if stored || err != nil || !current.IsGCWatermark || e.Order.Load.Compare(current.Order.Write) <= 0 {
			return stored, nil
		}
		// The store rejected the value because the shard's GC watermark rose
		// during the load. Another key must have raised it, since a write of
		// this key would have invalidated the load. It is therefore safe to
		// retry with the watermark as the write version.
		e.Order.Write = current.Order.Write
	}
	return false, nil
}

// storeRefresh stores the result of a Refresh, with the rank of a write.
func (l *Loader) storeRefresh(f *flight, e *protocol.Entry) (stored bool, err error) {
	for {
		held := l.store.CurrentVersion(f.ns, f.key)
		e.Order = l.overtakeTouch(f, held)
		if !l.isValid(f) {
			return false, nil
		}
		_, stored, err = l.store.CompareAndApply(f.ns, f.key, *e, store.FromRequest, &held)
		if stored || err != nil || l.store.CurrentVersion(f.ns, f.key) == held {
			return stored, err
		}
	}
}

// overtakeTouch returns the order for the result of the Refresh f. held is the
// key's current version. If a Touch gave the old value a higher version during the
// load, f takes a new version. So do later refreshes of the key, which must still
// outrank f. A key without an entry counts as touched, because a touched entry may
// have been evicted.
func (l *Loader) overtakeTouch(f *flight, held store.KeyVersion) version.Order {
	touched := l.store.IsTouched(f.ns, f.key) || !held.HasEntry
	cleared := l.store.ClearedSince(f.ns, f.key, version.Version{Time: f.asOf})
	l.mu.Lock()
	defer l.mu.Unlock()
	if touched && !cleared && !isInvalid(f) && !hasEnded(f) && held.Order.Write.Time >= f.order.Load.Time {
		var newer []*flight
		for other := l.flights[f.flightKey]; other != f; other = other.previous {
			newer = append(newer, other)
		}
		for _, other := range slices.Backward(append(newer, f)) {
			if other.intent == protocol.RefreshNow {
				other.order.Load = l.local.HLC.Next()
			}
		}
	}
	return version.OfRefresh(f.order.Load)
}

func (l *Loader) isValid(f *flight) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !isInvalid(f) && !hasEnded(f)
}
