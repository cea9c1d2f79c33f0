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

// A SourceScript describes the data source behind cacheMixed and cacheLoads,
// and the options with which these caches shield it. The zero value is a source
// that has every key and never lags, and caches without any of the options.
type SourceScript struct {
	// Tagged makes most loaded values carry tags.
	Tagged bool
	// NotFoundPercent is the share of loads that return ErrNotFound.
	NotFoundPercent int
	// Lag is how far the source lags behind writes. A load that starts within
	// Lag after a write of its key has read the data from before the write. The
	// caches use Lag as their Options.SourceLag.
	Lag time.Duration

	// The remaining fields are the options of the same names.
	TTL, NegativeTTL, RefreshAfter           time.Duration
	StaleIfError, StaleTimeout, ErrorBackoff time.Duration
	LoadTimeout                              time.Duration
	TTLJitter                                float64
}

// apply sets the options of a cache that has a loader.
func (s *SourceScript) apply(o *peercache.Options[string]) {
	o.TTL, o.NegativeTTL, o.TTLJitter, o.RefreshAfter = s.TTL, s.NegativeTTL, s.TTLJitter, s.RefreshAfter
	o.StaleIfError, o.StaleTimeout, o.ErrorBackoff = s.StaleIfError, s.StaleTimeout, s.ErrorBackoff
	o.SourceLag, o.LoadTimeout = s.Lag, s.LoadTimeout
	if s.Tagged {
		// cacheStore has no TagsFor, so there Update must keep the tags by itself.
		o.TagsFor = func(_, value string) []string { return strings.Split(tagsOf(unpad(value)), "") }
	}
}

// shortest returns the lowest value to which TTLJitter can reduce a TTL.
func (s *SourceScript) shortest(ttl time.Duration) time.Duration {
	return time.Duration(float64(ttl) * (1 - s.TTLJitter))
}

// tagSets lists the sets of tags that a value can have. Each letter is a tag.
var tagSets = []string{"", "a", "a", "b", "ab"}

// withTags returns a value that names its own tags, so that the checker can
// tell from any value which calls of DeleteTag remove it.
func withTags(value, tags string) string {
	if tags == "" {
		return value
	}
	return value + "#" + tags
}

// tagsOf returns the tags that withTags has added to a value.
func tagsOf(value string) string {
	_, tags, _ := strings.Cut(value, "#")
	return tags
}

// An outage is a period in which all loads fail. Times are relative to the start
// of the run.
type outage struct {
	from, until time.Duration
	hangs       bool // whether loads block until they are canceled
}

// errSourceDown is the loader's error during an outage.
var errSourceDown = errors.New("source is down")

// startOutage executes a FailSource or HangSource step.
func (w *World) startOutage(s Step) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Since(w.startTime)
	w.faults.outages = append(w.faults.outages, outage{now, now + s.Time, s.Action == HangSource})
}

// load is the loader for all caches on m. It returns a unique value or an error
// after a random delay, and records the load in the history.
func (w *World) load(ctx context.Context, m *member, cache, key string) (string, error) {
	w.mu.Lock()
	op := &Op{Client: -1, Node: m.number, Kind: Load, Cache: cache, Key: key, Call: w.nowLocked(m)}
	duration := w.planLoadLocked(op)
	w.mu.Unlock()
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	w.awaitResumed(m, ctx.Done())
	if err := ctx.Err(); err != nil {
		op.Outcome, op.Err = Unknown, err
	}
	w.mu.Lock()
	op.Return = w.nowLocked(m)
	w.mu.Unlock()
	w.history.add(op)
	return w.pad(op.Value), op.Err
}

// planLoadLocked sets the result that the load op has unless it is canceled, and
// returns its duration.
func (w *World) planLoadLocked(op *Op) (duration time.Duration) {
	if w.script.MaxLoadTime > 0 {
		duration = time.Duration(w.random.Int64N(int64(w.script.MaxLoadTime)))
	}
	source := &w.script.Source
	switch i := slices.IndexFunc(w.faults.outages, func(o outage) bool { return op.Call.At < o.until }); {
	case i >= 0:
		op.Outcome, op.Err = NoEffect, errSourceDown
		if w.faults.outages[i].hangs {
			return time.Hour
		}
	case source.NotFoundPercent > 0 && w.random.IntN(100) < source.NotFoundPercent:
		op.Err = peercache.ErrNotFound
	default:
		w.loads++
		op.Value = fmt.Sprint("L", w.loads)
		if source.Tagged {
			op.Value = withTags(op.Value, tagSets[w.random.IntN(len(tagSets))])
		}
	}
	return duration
}
