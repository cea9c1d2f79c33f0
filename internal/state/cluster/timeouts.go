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
	// Delivery is how long an attempt to replicate entries to an owner may go
	// without progress.
	Delivery time.Duration
	// Failover is how long a call waits for new owners while no owner of its
	// key responds. By then, dead members have been removed from all routing
	// tables and their successors have taken over.
	Failover time.Duration
	// Grace is how long previous owners continue to receive writes, because
	// members that have not yet seen the current table still read from them.
	// Members whose tables differ for longer catch up through anti-entropy.
	Grace time.Duration
	// Convergence is the maximum time for all members to arrive at the same
	// routing tables.
	Convergence time.Duration
	// Rejoin is how long this node waits for its peers after the process was
	// paused. By then, peers that died during the pause have been removed from
	// all tables. RejoinExtra is how long the node waits for the remaining
	// peers once it has found the first peer.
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
