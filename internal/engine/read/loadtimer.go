package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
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

// A loadTimer measures how long one request has waited for a load. The zero value is
// not running.
type loadTimer struct {
	since time.Time
	conn  *mux.Conn // connection to the loading member, or nil
}

// elapsed returns the time that counts toward LoadTimeout after the request has failed. It
// ends when data last arrived from the member.
func (t *loadTimer) elapsed() time.Duration {
	switch {
	case t.since.IsZero():
		return 0
	case t.conn == nil:
		return time.Since(t.since)
	}
	return max(t.conn.LastRead().Sub(t.since), 0)
}

// timeLoad starts or stops the load timer of job after a progress reply with the given code.
func (f *fetch) timeLoad(job *stepJob, code uint8) {
	continuesLoad := code == protocol.ProgressDelegate && !job.loadTimer.since.IsZero()
	switch {
	case !job.loading || f.loadTimeout == 0:
		job.timer.Stop()
		job.loadTimer = loadTimer{}
	case !continuesLoad:
		job.loadTimer = loadTimer{time.Now(), f.rd.peers.LiveConn(*job.member)}
		limit := max(min(f.loadTimeout, protocol.MaxTTL)-f.spentBy(job), 0) + loadGrace
		if !job.single { // The owner has its own grace, and then replies with the loaded keys.
			limit += loadGrace
		}
		f.setTimer(job, limit, loadTimeoutPassed)
	}
}

// spentBy returns the longest time that any key of job has already waited for loads.
func (f *fetch) spentBy(job *stepJob) (spent time.Duration) {
	for _, i := range job.indexes {
		spent = max(spent, f.states[i].spent)
	}
	return spent
}
