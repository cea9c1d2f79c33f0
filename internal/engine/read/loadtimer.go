package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
)

// The total time that a read waits for loads is limited by LoadTimeout. Usually
// the loading member enforces the limit. However, a read can wait for several
// loads in sequence, if a loading member dies or if a peer that runs a
// delegated load leaves. The caller therefore tracks the total as well. Other
// waits, such as the time to detect a dead owner, do not count.

// loadGrace is how long a caller waits beyond LoadTimeout, to give the loading
// member time to report the timeout itself.
const loadGrace = 100 * time.Millisecond

// loadTimedOut returns the result of a read that exceeded LoadTimeout while
// waiting for a load on the named member.
func loadTimedOut(member string) Result {
	return Result{Err: &protocol.LoadError{Member: member, Err: context.DeadlineExceeded}}
}

// A loadTimer measures the total time that one read waits for loads. It is not
// safe for concurrent use.
type loadTimer struct {
	limit time.Duration // LoadTimeout, or 0 to disable the timer
	spent time.Duration // time spent on loads that never finished

	member int // index of the loading member in hedgedRead.members
	conn   *mux.Conn
	since  time.Time   // start of the current load, or zero if none is running
	timer  *time.Timer // fires at the limit; nil before the first load
}

// expired returns a channel that receives a value when the limit is exceeded.
// It returns nil if no load has started.
func (c *loadTimer) expired() <-chan time.Time {
	if c.timer == nil {
		return nil
	}
	return c.timer.C
}

// loadStarted starts the timer when a member reports that it is loading or
// delegating the key. code is the code of the progress reply.
func (c *loadTimer) loadStarted(member int, conn *mux.Conn, code uint8) {
	running := !c.since.IsZero()
	restarts := member == c.member && code == protocol.ProgressLoading
	if c.limit == 0 || (running && !restarts) {
		// The timer is disabled or already running. A repeated delegation
		// continues the same load.
		return
	}
	c.member, c.conn, c.since = member, conn, time.Now()
	rest := max(c.limit-c.spent, 0) + loadGrace
	if c.timer == nil {
		c.timer = time.NewTimer(rest)
	} else {
		c.timer.Reset(rest)
	}
}

// loadFailed stops the timer when the request to the loading member fails. The
// load counts toward the limit only up to the last time that data arrived from
// the member.
func (c *loadTimer) loadFailed(member int) {
	if c.since.IsZero() || member != c.member {
		return
	}
	ran := time.Since(c.since)
	if c.conn != nil {
		ran = min(ran, max(c.conn.LastRead().Sub(c.since), 0))
	}
	c.spent += ran
	c.since = time.Time{}
	c.timer.Stop()
}

// loadFinished stops the timer when the member has finished its load and is
// sending the value.
func (c *loadTimer) loadFinished(member int) {
	if !c.since.IsZero() && member == c.member {
		c.since = time.Time{}
		c.timer.Stop()
	}
}

func (c *loadTimer) stop() {
	if c.timer != nil {
		c.timer.Stop()
	}
}

// withLoadTimeout calls load with a context that expires after the remainder of
// the cache's LoadTimeout. spent is how long the read has already waited for
// loads. If spent is 0, the loader's own timeout suffices and ctx is passed
// unchanged.
func (rd *Reader) withLoadTimeout(
	ctx context.Context,
	ns *store.Namespace,
	spent time.Duration,
	load func(ctx context.Context) Result,
) Result {
	limit := ns.LoadTimeout()
	if spent == 0 || limit == 0 {
		return load(ctx)
	}
	if spent >= limit {
		return loadTimedOut(rd.local.Name)
	}
	bounded, cancel := context.WithTimeout(ctx, limit-spent+task.ReturnGrace)
	defer cancel()
	r := load(bounded)
	timedOut := r.Err != nil && bounded.Err() != nil && ctx.Err() == nil
	if timedOut && rd.local.Ctx.Err() == nil {
		return loadTimedOut(rd.local.Name)
	}
	return r
}
