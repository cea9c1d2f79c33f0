package sim

import (
	"cmp"
	"context"
	"slices"
	"time"
)

// A direct query is not cached, and may return the source's value in place of a written
// value. The checker must know which loads may be direct queries. This file derives that
// from the reads in progress, without asking the code under test.

// An openRead is a read in progress that may load its keys.
type openRead struct {
	member *member
	cache  string
	keys   []string
	began  time.Time
	wait   time.Duration // time after which the read may send a direct query
	// sawFailure is set once another node has failed to load one of the keys.
	sawFailure bool
}

// beginRead records a read that may load its keys. The caller must call end.
func (w *World) beginRead(ctx context.Context, m *member, cache string, keys []string) (end func()) {
	r := &openRead{member: m, cache: cache, keys: keys, began: time.Now(), wait: w.script.waitOf(ctx, cache, keys)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.openReads = append(w.openReads, r)
	return func() {
		// The loader of a direct query runs on its own goroutine, so it may be called just
		// after the cluster has answered.
		time.AfterFunc(time.Nanosecond, func() {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.openReads = slices.DeleteFunc(w.openReads, func(other *openRead) bool { return other == r })
		})
	}
}

// waitOf returns the documented time for which a read of keys waits for the cluster.
func (s *Script) waitOf(ctx context.Context, cache string, keys []string) time.Duration {
	loadTimeout := cmp.Or(s.Source.loadTimeout(cache), 30*time.Second)
	wait := loadTimeout / 2
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline)/2)
	}
	if s.Source.PerCall && len(keys) > 1 {
		// A query that may outlast the wait includes the other keys of the batch.
		wait -= max(wait*3/4, s.MaxLoadTime+stallTime)
	}
	return wait
}

func (r *openRead) includes(load *Op) bool {
	return r.cache == load.Cache && slices.Contains(r.keys, load.Key)
}

// mayBeDirectLocked reports whether a load that starts now on m may be a direct query.
func (w *World) mayBeDirectLocked(m *member, load *Op) bool {
	return slices.ContainsFunc(w.openReads, func(r *openRead) bool {
		return r.member == m && r.includes(load) && (r.sawFailure || time.Since(r.began) >= r.wait)
	})
}

// noteFailureLocked records that a load on m has failed, so other nodes may retry it.
func (w *World) noteFailureLocked(m *member, load *Op) {
	if w.script.Source.PerCall || w.script.Source.ErrorBackoff != 0 {
		return
	}
	for _, r := range w.openReads {
		r.sawFailure = r.sawFailure || (r.member != m && r.includes(load))
	}
}
