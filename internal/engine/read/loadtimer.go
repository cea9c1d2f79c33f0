package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
)

// A call waits for loads for LoadTimeout in all. Mostly the member that loads ends the wait. When
// several members load for one call, one after the other, because one died or because the member
// that was lent a load has left, the caller measures the time itself. Other waits of the call do
// not count, such as the wait to find out that an owner died.

// loadSlack is how much longer than LoadTimeout a caller waits for a member that
// loads, which says so itself when its time is up.
const loadGrace = 100 * time.Millisecond

// loadTimedOut is the result of a call that has waited for loads for LoadTimeout.
func loadTimedOut(member string) Result {
	return Result{Err: &protocol.LoadError{Member: member, Err: context.DeadlineExceeded}}
}

// A loadClock measures how long one call waits for loads. It may not be used
// concurrently.
type loadTimer struct {
	limit time.Duration // 0: nothing is measured
	spent time.Duration // on loads that came to nothing

	member int // that loads, by its place in the hedged read
	conn   *mux.Conn
	since  time.Time   // when it said so; zero: no member loads
	timer  *time.Timer // until the time is up; nil: no member has loaded yet
}

// up is ready when the time is up.
func (c *loadTimer) expired() <-chan time.Time {
	if c.timer == nil {
		return nil
	}
	return c.timer.C
}

// says notes that a member says that it loads, or lends a load.
func (c *loadTimer) loadStarted(member int, conn *mux.Conn, code uint8) {
	if c.limit == 0 || !c.since.IsZero() && (member != c.member || code != protocol.ProgressLoading) {
		return // a load that is lent once more is the same
	}
	c.member, c.conn, c.since = member, conn, time.Now()
	rest := max(c.limit-c.spent, 0) + loadGrace
	if c.timer == nil {
		c.timer = time.NewTimer(rest)
	} else {
		c.timer.Reset(rest)
	}
}

// breaks notes that a member will not answer. It loaded for as long as it was
// heard from.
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

// ends notes that a member has loaded, and its answer is on its way.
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

// within runs the part of a call that loads in this process, where it has waited
// for loads before.
func (rd *Reader) withLoadTimeout(ctx context.Context, ns *store.Namespace, spent time.Duration, load func(ctx context.Context) Result) Result {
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
	if r.Err != nil && bounded.Err() != nil && ctx.Err() == nil && rd.local.Ctx.Err() == nil {
		return loadTimedOut(rd.local.Name)
	}
	return r
}
