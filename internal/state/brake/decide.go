package brake

import "time"

const (
	// maxCheckInterval is the longest time between two decisions for a key that is held back.
	maxCheckInterval = 250 * time.Millisecond
	// minLastResort is the minimum time after which a caller runs its own loader regardless
	// of other queries. The caller may hold a resource, such as a connection, that all these
	// queries are waiting for.
	minLastResort = 30 * time.Second
)

// A Call describes a read that may load its keys.
type Call struct {
	Waited      time.Duration // time since the start of the call
	Wait        time.Duration // how long the call waits for the cluster; positive
	Timeout     time.Duration // time from the start to the deadline, or very long if there is none
	LoadTimeout time.Duration // Options.LoadTimeout
	OwnLoader   bool          // whether the caller has brought its own loader
	Nested      bool          // whether the caller is itself a loader
	// NextQuery is the expected duration of the query that the caller's own loader is about to
	// run, or 0 if no query is planned yet. A caller runs one query at a time, so a key whose wait
	// would end during that query must be part of it.
	NextQuery time.Duration
	// IsMeasured is set if NextQuery is the duration of a recent query, and not a guess.
	IsMeasured bool
}

// A Key describes one key of a call.
type Key struct {
	Answer      Answer
	WaitEnd     time.Duration // extends Call.Wait for this key, if it is later
	HasFallback bool          // whether the call has a stale value
	// ClaimDelay is how long the call has waited for its claim while other callers held it. It
	// is 0 if the call has other claims, so that this claim adds no query.
	ClaimDelay time.Duration
	// Queried is set if the call has already run or shared a direct query with the cache's loader.
	Queried bool
	// Joined is set while the key waits for a direct query. Outlasted is set too if that query
	// has run for so long that it may hang.
	Joined, Outlasted bool
}

// An Answer is the cluster's response so far to the request for a key.
type Answer uint8

// The answers of the cluster.
const (
	NoAnswer        Answer = iota
	Arriving               // a large reply, which may have the value, is making progress
	Claim                  // the primary wants this caller to load the key
	Unavailable            // no owner is reachable, or the value cannot be sent
	FailedElsewhere        // the query of another member has failed
)

// A Process describes this process. The zero value holds no query back.
type Process struct {
	Recent Summary // of the cache's queries, for the call's wait
	Pause  Pause
	// Lag is the share of the call's wait in which the process has not been running.
	Lag float64
	// CanShare is set if there is a direct query for the key whose result the call may use.
	// HasResult is set too if that query has already ended.
	CanShare, HasResult bool
}

// An Action is the next step of a call for a key.
type Action uint8

// The actions of a Decision.
const (
	Wait   Action = iota // keep waiting, for the reason in the Decision
	GiveUp               // return the fallback or the error, for the reason in the Decision
	Share                // wait for the direct query of another call
	Query                // query the source now
)

// A Reason tells why a call may not query the source.
type Reason uint8

// The reasons, in the order in which Decide checks them.
const (
	AlreadyQueried Reason = iota + 1 // a Get has had its direct query, or has reached LoadTimeout
	HasFallback                      // a background load will replace the stale value
	WithinWait                       // the cluster still has time to answer
	ReplyArriving                    // the value may be on its way
	Sharing                          // the key already waits for a direct query
	FailsHereToo                     // the newest query of this process has failed as well
	Paused                           // see Pause
	ShortOfCPU                       // this process may have caused the delay itself
	SourceSlow                       // recent queries took longer than the wait
	SourceTimesOut                   // queries time out, and no probe is due
)

// A Decision is the result of Decide.
type Decision struct {
	Action Action
	Reason Reason // 0 unless Action is Wait or GiveUp
	// Until is the value of Call.Waited at which the call must ask again, or 0 if time alone
	// will not change the decision.
	Until time.Duration
	// IsProbe is set for a Query that requires a call of History.UseProbe.
	IsProbe bool
}

// Decide tells whether the call c may query the source for the key k now. The table in
// docs/design/reads.md has the same rules in the same order.
//
// If the action is Wait for the zero Process, and k.Outlasted is not set, the action is Wait for
// every Process. A call thus needs the state of its process only for the other keys.
func Decide(c *Call, k Key, p *Process) Decision {
	waitEnd := max(c.Wait, k.WaitEnd)
	interval := min(max(c.Wait/8, time.Millisecond), maxCheckInterval)
	retryAt := c.Waited + interval
	waitFor := func(r Reason) Decision { return Decision{Action: Wait, Reason: r, Until: retryAt} }
	isPending := k.Answer == NoAnswer || k.Answer == Arriving
	isLastResort := c.OwnLoader && c.Waited >= max(2*c.LoadTimeout, minLastResort)
	// While queries time out, each waiter would inherit a claim in turn, and add a query that
	// has even less time than the last.
	isTakeover := k.Answer == Claim && k.ClaimDelay >= c.Timeout/8
	isPaused := p.Pause.holdsBack(c)
	isLastQuery := c.IsMeasured && c.Waited+2*c.NextQuery >= c.Timeout
	switch {
	// The call needs no query yet.
	case !c.OwnLoader && (k.Queried || c.Waited >= c.LoadTimeout):
		return Decision{Action: Wait, Reason: AlreadyQueried}
	case !c.OwnLoader && k.HasFallback:
		return Decision{Action: Wait, Reason: HasFallback}
	case isPending && c.Waited+c.NextQuery < waitEnd:
		return Decision{Action: Wait, Reason: WithinWait, Until: waitEnd}
	case k.Answer == Arriving:
		return waitFor(ReplyArriving)
	case isLastResort:
		return Decision{Action: Query}

	// The query of another call may fail, and this call would have no time to repeat it. One more
	// key in the query that this call runs anyway costs the source little.
	case isLastQuery && (k.Joined || p.CanShare) && !p.HasResult:
		return Decision{Action: Query}

	// Another query makes this query unnecessary.
	case k.Joined && (!k.Outlasted || (!c.OwnLoader && !isPending)):
		return waitFor(Sharing)
	case k.Answer == FailedElsewhere && (p.Recent.Newest == Failed || p.Recent.Newest == TimedOut):
		return Decision{Action: GiveUp, Reason: FailsHereToo}
	case p.CanShare:
		return Decision{Action: Share, Until: retryAt}
	case k.Joined && !c.OwnLoader: // A second run of the same loader would have too little time.
		return waitFor(Sharing)

	// The query would do more harm than good.
	case isPaused && k.HasFallback:
		return Decision{Action: GiveUp, Reason: Paused}
	case isPaused && p.Pause.Left < 2*interval:
		// No request is then in flight when the pause ends, so a batch claims its keys together.
		return Decision{Action: Wait, Reason: Paused, Until: c.Waited + p.Pause.Left}
	case isPaused:
		return waitFor(Paused)
	case !isPending && !k.Joined && !isTakeover: // Waiting cannot bring a value.
		return Decision{Action: Query}
	case isShortOfCPU(c, p) && k.Answer != Claim:
		return waitFor(ShortOfCPU)
	case p.Recent.Slow && k.Answer != Claim:
		return waitFor(SourceSlow)
	case p.Recent.Newest == TimedOut && !p.Recent.ProbeDue:
		return waitFor(SourceTimesOut)
	}
	return Decision{Action: Query, IsProbe: p.Recent.Newest == TimedOut}
}

// isShortOfCPU reports whether the lag of the process is a reason for c to keep waiting. A process
// that hardly runs is the likely cause of the delay. With less lag, another member may be the cause
// too, so the call queries after 1.5 times its wait, unless such a late query would probably fail.
func isShortOfCPU(c *Call, p *Process) bool {
	switch {
	case p.Lag < 0.25:
		return false
	case p.Lag >= 0.75:
		return true
	}
	return c.Waited < c.Wait+c.Wait/2 || p.Recent.LateQueryFails
}
