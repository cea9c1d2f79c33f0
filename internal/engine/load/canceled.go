package load

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// Statistics and spans tell a canceled load from a failed load. A load is canceled if it ends only
// because it is no longer needed, which says nothing about the source. A load whose context is
// canceled has nevertheless failed if a caller has run out of time while waiting for it.

// isOutOfTime reports whether a caller that stops waiting now has run out of time, as opposed to
// hanging up early. ctx is its context, and began is the start of its call. It has run out of time
// if its deadline has passed or it has waited for minCanceledQuery. Both tests allow for
// DeadlineMargin, because the call may have begun slightly earlier in another process.
func isOutOfTime(ctx context.Context, began time.Time) bool {
	deadline, ok := ctx.Deadline()
	return (ok && time.Until(deadline) < DeadlineMargin) || time.Since(began) > minCanceledQuery-DeadlineMargin
}

// recordTimeout records that this waiter has run out of time while it waited for f.
func (w *waiter) recordTimeout(f *flight) {
	w.loader.mu.Lock()
	defer w.loader.mu.Unlock()
	f.waiterTimedOut = true
}

// isCanceled reports whether a call of the cache's loader for flights counts as canceled. ended is
// the error that has ended the call or its wait for MaxLoads, or nil.
func (l *Loader) isCanceled(ended error, flights []*flight) bool {
	if !errors.Is(ended, context.Canceled) {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, f := range flights {
		if f.waiterTimedOut || (!f.calledAt.IsZero() && time.Since(f.calledAt) >= minCanceledQuery) {
			return false
		}
	}
	return true
}

// isTooLate reports whether the cache's loader has returned for f after all callers had left, and
// one of them had run out of time. The load then counts as failed, although its value is cached.
// Otherwise a source that is too slow for every caller would look healthy.
func (l *Loader) isTooLate(f *flight) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return f.waiterTimedOut && f.waiters == 0 && !f.unattended
}

// isCanceled is like [Loader.isCanceled] for a caller's own loader. ctx is the caller's context.
func (q *OwnQuery) isCanceled(ctx context.Context, ended error) bool {
	return errors.Is(ended, context.Canceled) && !isOutOfTime(ctx, q.Began)
}

// countLoad counts a result of the loader. isCanceled matters only if the loader has failed.
func countLoad(ns *store.Namespace, loaded *protocol.Loaded, isCanceled bool) {
	switch {
	case loaded.IsMissing():
		ns.Count.LoadsAbsent.Add(1)
	case loaded.Err != nil:
		countFailedLoads(ns, 1, isCanceled)
	default:
		ns.Count.LoadsOK.Add(1)
	}
}

// countFailedLoads counts loads that have produced no answer.
func countFailedLoads(ns *store.Namespace, count int, isCanceled bool) {
	if isCanceled {
		ns.Count.LoadsCanceled.Add(int64(count))
	} else {
		ns.Count.LoadErrors.Add(int64(count))
	}
}

// spanError returns the error with which the span of a failed loader call ends. It wraps
// context.Canceled if and only if the call counts as canceled. The loader's error err does not
// show that, because drivers such as lib/pq report a cancellation in their own words.
func spanError(err error, isCanceled bool) error {
	switch {
	case err == task.ErrGoexit, isCanceled == errors.Is(err, context.Canceled):
		return err
	case isCanceled:
		return fmt.Errorf("%w: %w", context.Canceled, err)
	default:
		return fmt.Errorf("load timed out: %s", fmt.Sprint(err)) // must not wrap err
	}
}
