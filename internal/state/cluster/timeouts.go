package cluster

import "time"

// Times say how patient members are with each other. They follow from how soon the
// heartbeats find out that a member is dead, and how soon all have heard of a change.
type Timeouts struct {
	// Timeout is how long a member may be silent before it is taken for dead.
	Failure time.Duration
	// Silence is how long a member may say nothing at all to a request before another one
	// is asked, or another way to it is looked for.
	SilenceTimeout time.Duration
	// Route is how long other members may take to say whether they reach one, and how often
	// a link that is cut is tried.
	Route time.Duration
	// Attempt is the budget of one attempt at a write. Its owner does not apply it later
	// than that, so that after it another owner may be asked.
	Attempt time.Duration
	// Delivery is how long one attempt to bring entries to an owner may go on without a
	// sign of life.
	Delivery time.Duration
	// Owners is how long a call waits for other owners of its key while none answers: by
	// then the dead are out of all tables, and those that take over have begun.
	Failover time.Duration
	// Former is how long writes still go to members that owned a shard in the tables
	// before: members that have not seen the present ones yet read from them. Members that
	// see other tables for longer are told what they missed.
	Grace time.Duration
	// Agree is how long all members may take to see the same tables.
	Convergence time.Duration
	// Reunite is how long after a pause of this process the others are waited for: those
	// that died meanwhile are in no table then. Rest is how much longer the rest of them,
	// once one was found.
	Rejoin, RejoinExtra time.Duration
}

// TimesOf returns the times that go with the interval and the timeout of heartbeats.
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
