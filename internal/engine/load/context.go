package load

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
)

// A loaderContext is the context that a loader receives. It records how the loader uses it.
type loaderContext struct {
	context.Context
	reads Reads
	// isWatched is set once the loader has asked whether or when the context ends.
	isWatched atomic.Bool
}

// Deadline implements [context.Context].
func (c *loaderContext) Deadline() (time.Time, bool) {
	c.isWatched.Store(true)
	return c.Context.Deadline()
}

// Done implements [context.Context].
func (c *loaderContext) Done() <-chan struct{} {
	c.isWatched.Store(true)
	return c.Context.Done()
}

// Err implements [context.Context].
func (c *loaderContext) Err() error {
	c.isWatched.Store(true)
	return c.Context.Err()
}

// Value implements [context.Context].
func (c *loaderContext) Value(key any) any {
	if key == (readsKey{}) {
		return &c.reads
	}
	return c.Context.Value(key)
}

// discardIncomplete turns the successful outcomes into failures if the end of the context may
// have cut the loader short. For example, a loader that does not check sql.Rows.Err then returns
// a part of its rows without an error. A loader that ignores its context keeps its outcomes.
func (c *loaderContext) discardIncomplete(outcomes []protocol.Loaded) {
	ended := CutShort(c.Context, outcomes)
	if ended == nil || !c.isWatched.Load() {
		return
	}
	for i, loaded := range outcomes {
		if loaded.Err == nil {
			outcomes[i] = protocol.Loaded{Err: ended, Cause: loaded.Cause}
		}
	}
}

// DeadlineMargin is how long before its deadline a loader may give up because of that deadline.
// Some drivers, such as MongoDB's, reserve the time for a round trip.
const DeadlineMargin = 25 * time.Millisecond

// CutShort reports whether the end of ctx may have ended a loader that has just returned outcomes.
// It returns the error of ctx if ctx has ended, context.DeadlineExceeded if the loader has timed out
// just before the deadline, and otherwise nil. A loader that was cut short does not show that the
// source is failing, or that a caller with more time would fail.
func CutShort(ctx context.Context, outcomes []protocol.Loaded) error {
	if err := task.Ended(ctx); err != nil {
		return err
	}
	isTimeout := func(l protocol.Loaded) bool { return l.Err != nil && task.IsTimeout(cmp.Or(l.Cause, l.Err)) }
	if !slices.ContainsFunc(outcomes, isTimeout) {
		return nil
	}
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < DeadlineMargin {
		return context.DeadlineExceeded
	}
	return nil
}
