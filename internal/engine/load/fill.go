package load

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

// This file turns the results of a loader into stored entries.

// finish stores and replicates the loaded values, and ends their flights.
func (l *Loader) finish(ns *store.Namespace, flights []*flight, outcomes []protocol.Loaded) {
	results := make([]Result, len(flights))
	var fills []Fill
	for i, f := range flights {
		if results[i].Loaded, results[i].Err = &outcomes[i], outcomes[i].Err; results[i].Err != nil {
			continue
		}
		if fill, ok := l.fill(f, &outcomes[i], &results[i]); ok {
			fill.Key, fill.Seq = f.key, l.store.Vectors.NextSeq(ring.ShardOf(ns.Keyspace, f.key))
			fills = append(fills, fill)
		}
	}
	if len(fills) > 0 {
		l.cluster.ReplicateFills(ns, fills)
	}
	l.mu.Lock()
	for i, f := range flights {
		l.recordOutcomeLocked(f, &outcomes[i])
		// Once the load of a Refresh has succeeded, the older loads of the key are
		// outdated.
		for outcomes[i].Err == nil && f.superseded != nil {
			l.invalidateLocked(f.superseded)
		}
		l.endLocked(f, results[i])
	}
	grown := l.failures.bytes - l.chargedBytes
	l.chargedBytes = l.failures.bytes
	l.mu.Unlock()
	if grown != 0 {
		l.memory.AddOverhead(grown)
	}
}

// fill sets *r to the result of a successful load, and updates the store. It
// returns the entry that it has stored, if any, which is a tombstone if the
// result displaces an older entry but cannot be cached itself.
func (l *Loader) fill(f *flight, loaded *protocol.Loaded, r *Result) (fill Fill, stored bool) {
	l.mu.Lock()
	order, replacesValue := f.order, f.replacesValue
	l.mu.Unlock()
	now, e := l.local.Clock.Elapsed(), &r.Entry
	e.Order = order
	if e.CodecID, e.Value = loaded.CodecID, loaded.Value; loaded.Absent {
		e.Flags, e.Value = protocol.FlagNegative, nil
	}
	if f.mode == Owner {
		old, hasOld := l.store.Head(f.ns, f.key)
		// A primary without an entry may have evicted the value that the replicas
		// still have.
		displaces := hasOld && !old.IsTombstone() || !hasOld && replacesValue
		r.lagEnd = l.lagEnd(f.ns, order, loaded, old.Tags(), now)
		if setLifetime(e, loaded, r.lagEnd, now) {
			if loaded.Absent && (displaces || hasOld && !old.Order.IsWrite()) {
				outlast(e, retention(&old, hasOld, now))
			}
			if l.storeFill(f, e) {
				return Fill{Entry: *e, Removes: loaded.Absent && displaces}, true
			}
		}
		if displaces {
			fill = Fill{Removes: true, Entry: protocol.Entry{
				Order: order, Flags: protocol.FlagTombstone, Expires: retention(&old, hasOld, now),
			}}
			stored = l.storeFill(f, &fill.Entry)
		}
	}
	// Mark the entry as expired, so that no other member caches it.
	e.SetExpiry(now, max(now, 1), 0)
	e.Meta = protocol.Metadata{Tags: loaded.Tags}.OrNil()
	return fill, stored
}

// setLifetime sets the expiry and the metadata of a loaded entry, and reports
// whether the entry may be cached. lagEnd is the result of Loader.lagEnd.
func setLifetime(e *protocol.Entry, loaded *protocol.Loaded, lagEnd, now time.Duration) (cacheable bool) {
	if loaded.TTL < 0 || loaded.TTL == 0 && loaded.Absent || lagEnd != 0 && lagEnd <= now {
		return false
	}
	var end time.Duration
	if loaded.TTL > 0 {
		end = now + min(loaded.TTL, protocol.MaxTTL)
	}
	meta, staleIfError := protocol.Metadata{Tags: loaded.Tags}, loaded.StaleIfError
	if lagEnd != 0 {
		end, staleIfError = protocol.Earlier(end, lagEnd), 0
	}
	if at := now + loaded.RefreshAfter; loaded.RefreshAfter > 0 && (end == 0 || at < end) {
		meta.RefreshAt = at
	}
	e.SetLifetime(now, end, loaded.Idle, staleIfError, meta)
	return true
}

// roundingMargin allows for the millisecond resolution of timestamps and of
// stored expiry times.
const roundingMargin = 2 * time.Millisecond

// lagEnd handles Options.SourceLag. If the load with the given order started so
// soon after a change of its key that the source may not have had the change yet,
// lagEnd returns the time at which the source will have caught up. Otherwise it
// returns 0. oldTags are the tags of the entry that the load replaces.
func (l *Loader) lagEnd(
	ns *store.Namespace, order version.Order, loaded *protocol.Loaded, oldTags protocol.Tags, now time.Duration,
) time.Duration {
	if loaded.SourceLag == 0 {
		return 0
	}
	tags := loaded.Tags
	if loaded.Absent {
		// The missing value could have any tag.
		tags = protocol.TagsOf(protocol.AnyTag(ns.Keyspace))
	}
	changed := max(order.Write.Time, l.store.Tags.DeletedAt(tags), l.store.Tags.DeletedAt(oldTags))
	caughtUp := version.After(changed, loaded.SourceLag+clock.MaxSkew-roundingMargin)
	if changed == 0 || order.Load.Time>>version.CounterBits >= caughtUp>>version.CounterBits {
		return 0
	}
	// The change is in the past, even if a fast clock has given it a later timestamp.
	remaining := min(l.local.HLC.Ahead(caughtUp), loaded.SourceLag+clock.MaxSkew-roundingMargin)
	return max(now+remaining, 1)
}

// retention returns the time until which some replica may keep the replaced
// entry old, or 0 if that entry never expires. The result that replaces it must
// be kept until the same time. Otherwise a replica that missed the result could
// bring the old entry back, because a GC watermark cannot distinguish two fills
// with the same Write version.
func retention(old *protocol.Entry, exists bool, now time.Duration) time.Duration {
	switch {
	case !exists:
		return now + store.TombstoneTime
	case old.Idle != 0:
		return protocol.Earlier(old.MaxExpires, now+old.Idle)
	default:
		return old.Expires
	}
}

// outlast keeps the negative entry e in the store until the given time, or
// forever if the time is 0. After its own TTL, e acts as a tombstone.
func outlast(e *protocol.Entry, until time.Duration) {
	if until == 0 || until > e.Expires {
		e.Expires, e.Meta = until, &protocol.Metadata{StaleAt: e.Expires}
	}
}

// storeFill stores a loaded value and reports whether it succeeded. The value
// is not stored if it is too large or its flight has been invalidated.
// storeFill may increase e.Order.
func (l *Loader) storeFill(f *flight, e *protocol.Entry) bool {
	for l.isValid(f) {
		err := l.memory.CheckValue(e.Value)
		var current store.KeyVersion
		var stored bool
		if err == nil {
			current, stored, err = l.store.Apply(f.ns, f.key, *e, store.FromRequest)
		}
		if errors.Is(err, protocol.ErrTooLarge) {
			f.ns.Count.LoadsTooLarge.Add(1)
		}
		if stored || err != nil || !current.IsGCWatermark || e.Order.Load.Compare(current.Order.Write) <= 0 {
			return stored
		}
		// The store rejected the value because the shard's GC watermark rose
		// during the load. Another key must have raised it, since a write of
		// this key would have invalidated the load. It is therefore safe to
		// retry with the watermark as the write version.
		e.Order.Write = current.Order.Write
	}
	return false
}

func (l *Loader) isValid(f *flight) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !f.invalid && !hasEnded(f)
}
