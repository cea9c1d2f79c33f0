package cluster

import "time"

// Timeouts holds the timeouts for communication between members. They are
// derived from the time it takes to detect a failure and to propagate a
// membership change.
type Timeouts struct {
	// Failure is how long a member may be unresponsive before it is declared
	// dead.
	Failure time.Duration
	// SilenceTimeout is how long a request may go without any response before
	// the caller tries another member or looks for a relay.
	SilenceTimeout time.Duration
	// Route is the timeout for asking peers whether they can reach a member. It
	// is also the interval between probes of a broken link.
	Route time.Duration
	// Attempt is the deadline for one attempt of a write. The owner does not
	// apply the write after the deadline, so the coordinator can then safely
	// retry on another owner.
	Attempt time.Duration
	// Delivery is the timeout for replicating entries to an owner. An attempt
	// fails if it makes no progress for this long.
	Delivery time.Duration
	// Failover is how long a call waits for its key to get new owners when none
	// of the current owners responds. It is long enough for dead members to be
	// removed from all routing tables and for their successors to take over.
	Failover time.Duration
	// Grace is how long previous owners continue to receive writes after the
	// routing table changes. They need the writes because members that have not
	// yet seen the new table still read from them. If members disagree on the
	// table for longer, anti-entropy repairs the missed writes.
	Grace time.Duration
	// Convergence is the maximum time for all members to arrive at the same
	// routing tables.
	Convergence time.Duration
	// Rejoin is how long this node waits for its peers after the process was
	// paused. It is long enough for peers that died during the pause to be
	// removed from all routing tables. RejoinExtra is how long the node waits
	// for the remaining peers once it has found the first peer.
	Rejoin, RejoinExtra time.Duration
}

// NewTimeouts derives the timeouts from the heartbeat interval and the failure
// detection timeout.
func NewTimeouts(interval, timeout time.Duration) Timeouts {
	return Timeouts{
		Failure:        timeout,
		SilenceTimeout: min(timeout/8, 250*time.Millisecond),
		Route:          min(timeout/4, 500*time.Millisecond),
		Attempt:        min(timeout*5/4, 2500*time.Millisecond),
		Delivery:       min(timeout*3/2, 3*time.Second),
		Failover:       timeout + max(timeout/2, 3*time.Second),
		Grace:          max(5*interval, 500*time.Millisecond),
		Convergence:    max(2*timeout, 5*time.Second),
		Rejoin:         timeout + max(timeout/2, time.Second),
		RejoinExtra:    max(timeout/4, 250*time.Millisecond),
	}
}

// ViewSpacing returns how long a node waits after installing a view with the
// given number of members before it installs the next view. slowdown is the
// result of clock.PauseDetector.Slowdown, and hasData reports whether the node
// stores any entries.
//
// Both the number of changes in a burst and the cost of a view grow with the
// number of members. With the default timeouts and no overload, the delay is
// about 1 ms for 3 members and 250 ms for 50 or more. A node with data must
// adopt a view while it still receives writes as a previous owner, or it could
// serve stale values. Its delay is therefore at most half of the grace period,
// even under overload.
func (t Timeouts) ViewSpacing(members, slowdown int, hasData bool) time.Duration {
	spacing := min(time.Duration(members*members)*100*time.Microsecond, t.Grace/4) * time.Duration(slowdown)
	if hasData {
		return min(spacing, t.Grace/2)
	}
	return min(spacing, t.Failure)
}
