package load

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

// A process cannot use an entry that it fails to decode, or that was loaded as a type
// with other fields. Such an entry usually comes from another release of the program.
// The key's primary may run that release too, so the process reloads the key itself,
// and then asks the primary to replace the entry (read/reload.go).
//
// During a rollout, two releases could replace each other's entries on every read. The
// primary therefore replaces a key at most once per replaceInterval. A process also keeps
// the loaded value in its own memory as a substitute, which it serves only while the entry
// is unchanged. Once every process has the entry or a substitute, the loads stop.

// replaceInterval is the minimum time between two replacements of a key.
const replaceInterval = time.Minute

// Replaced describes the entry that a reload replaces.
type Replaced struct {
	Order version.Order
	Tags  protocol.Tags
}

// Substitute returns the substitute for the given version of key, if there is one. It
// may be stale or due for a refresh; see IsCurrent.
func (l *Loader) Substitute(reg *store.Registration, key string, of version.Version) (protocol.Entry, bool) {
	e, ok := reg.Substitutes().Get(key, of)
	// A member that has stepped aside takes no part in DeleteTag.
	mayBeDeleted := l.store.Tags.PredatesGap(&e) || (e.Tags() != "" && l.local.View.Load().IsAside(l.local.Incarnation))
	return e, ok && !l.store.Tags.MayCover(&e) && !mayBeDeleted
}

// IsCurrent reports whether the substitute e makes a reload unnecessary. Otherwise e is
// only a fallback.
func (l *Loader) IsCurrent(e *protocol.Entry) bool {
	now := l.local.Clock.Elapsed()
	return !e.Meta.IsStale(now) && !e.Meta.IsDue(now)
}

// endIfSubstituted ends the reload f if an earlier reload has just left a substitute.
func (l *Loader) endIfSubstituted(f *flight) {
	if e, ok := l.Substitute(f.reloader, f.key, f.replaces.Order.Load); ok && l.IsCurrent(&e) {
		l.end(f, Result{Entry: e, Local: true})
	}
}

// substituteEnd returns the time from which the result of the reload f may be outdated
// although the replaced entry is unchanged, or 0 if there is no such time.
func (l *Loader) substituteEnd(f *flight, loaded *protocol.Loaded, now time.Duration) time.Duration {
	_, isMember := l.local.View.Load().Find(l.local.Incarnation)
	if !isMember && loaded.Tags.Without(f.replaces.Tags) != "" {
		// A client notices the deletion of a tag only through the replaced entry.
		return now - time.Since(f.created) + 1
	}
	return l.lagEnd(f, f.replaces.Order.Write, loaded, new(protocol.Entry), now)
}

// beginReplacementLocked returns a flight that stores the result of a reload in place of
// the entry with the version old. It returns nil if the entry has changed, if mayReplace
// refuses, or if the key is being loaded, possibly from newer data.
func (l *Loader) beginReplacementLocked(key cacheKey, old version.Version, absent bool) *flight {
	k := ownerKey(key.ns, key.key)
	if l.flights[k] != nil {
		return nil
	}
	f := l.newFlightLocked(k, protocol.WantFresh)
	f.takeToken()
	l.flights[k] = f
	l.publishJoinableLocked() // As in join, this must precede the read of the store.
	e, ok := l.store.Head(key.ns, key.key)
	if !ok || e.Version() != old || !l.mayReplace(&e, absent) {
		l.endLocked(f, Result{Err: errRestart})
		return nil
	}
	f.phase = external
	f.external.finishing = true
	f.order = version.Order{Write: e.Order.Write, Load: l.local.HLC.Next()}
	// This node has not seen the reload start. It knows only that the old entry existed
	// by then, so any later deletion of a tag applies to the new value.
	f.asOf = old.Time
	f.isReplacement = true
	return f
}

// mayReplace reports whether the result of a reload may replace the entry e.
func (l *Loader) mayReplace(e *protocol.Entry, absent bool) bool {
	switch {
	case !l.isServable(e):
		return false
	case absent:
		// An absence is valid for every release, so it needs no rate limit. But the source
		// need not have a written value.
		return !e.Order.IsWrite()
	}
	return !protocol.IsReplacement(e.Extensions()) || l.local.HLC.Age(e.Version().Time) >= replaceInterval
}
