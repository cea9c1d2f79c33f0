package load

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// This file decides which callers of a claimed flight run their loaders. One attempt
// runs at first, and there are two reasons to run more:
//
//   - Attempts fail. Every caller must then get the error of its own loader, but a
//     single failure must not release all callers at once. The number of attempts
//     doubles with each failed round, like the window in TCP's slow start (RFC 5681).
//   - Attempts are slow. One more attempt, a hedge, starts at doubling intervals (Dean
//     and Barroso, "The Tail at Scale", 2013). The slow attempts remain valid.

const (
	// MaxHedgeAfter is the longest time before the first hedge.
	MaxHedgeAfter = 3 * time.Second
	// maxHedgeInterval limits the time between later hedges, and so the time that it
	// takes to notice that a source has recovered.
	maxHedgeInterval = 30 * time.Second
	// AmpleTime is the time until its deadline from which a caller is as good a choice
	// for an attempt as a caller without a deadline.
	AmpleTime = 10 * time.Second
)

// An attempt is the run of one caller's loader under a claim.
type attempt struct {
	id      uint64
	flight  *flight
	request *protocol.ClaimRequest
	started time.Duration
	missed  int  // keepalive intervals since the last report
	overdue bool // whether the attempt has passed LoadTimeout or its caller's deadline
}

// A bid is a request that waits for a claim or for the result of a flight.
type bid struct {
	*protocol.ClaimRequest
	arrived     time.Duration
	hasFallback bool

	answered chan struct{} // closed when answer is set
	answer   error         // a Claim, ErrUnclaimed, or the reason to use the fallback
}

// attempts tracks the running attempts of a flight. The zero value has none. It does no
// I/O, and is not safe for concurrent use.
type attempts struct {
	byNode map[uint64][]*attempt // oldest first; no list is empty
	count  int
	peak   int // highest count so far
	window int // number of attempts that failures allow, or 0 before the first failure
}

func (s *attempts) add(a *attempt) {
	if s.byNode == nil {
		s.byNode = make(map[uint64][]*attempt)
	}
	s.byNode[a.request.Node] = append(s.byNode[a.request.Node], a)
	s.count++
	s.peak = max(s.peak, s.count)
}

func (s *attempts) remove(a *attempt) {
	node := a.request.Node
	s.byNode[node] = slices.DeleteFunc(s.byNode[node], func(other *attempt) bool { return other == a })
	if s.count--; len(s.byNode[node]) == 0 {
		delete(s.byNode, node)
	}
}

// all returns the running attempts in a new slice.
func (s *attempts) all() (all []*attempt) {
	for _, list := range s.byNode {
		all = append(all, list...)
	}
	return all
}

// widen records that the given number of attempts have served only their own callers.
// The window grows only while it is used. A long outage would otherwise end with a
// stampede.
func (s *attempts) widen(failed int) { s.window = max(s.window, min(s.window+failed, 2*s.peak)) }

// free returns the number of attempts that may start without a hedge.
func (s *attempts) free() int { return max(max(s.window, 1)-s.count, 0) }

// dueAt returns the time from which b justifies another attempt.
func (s *attempts) dueAt(b *bid) time.Duration {
	if s.free() > 0 {
		return 0
	}
	var lastAttempt, lastNode time.Duration
	for _, list := range s.byNode {
		lastAttempt, lastNode = max(lastAttempt, list[len(list)-1].started), max(lastNode, list[0].started)
	}
	if s.byNode[b.Node] != nil {
		// The extra delay lets a batch on another node go first, although it needs a
		// round trip to claim the key.
		return lastAttempt + hedgeInterval(b, s.count) + b.HedgeAfter/16
	}
	// A node that hangs must not keep the other nodes waiting by adding or replacing
	// attempts, so count only the nodes.
	if len(s.byNode) == 1 {
		lastNode = min(lastNode, b.arrived-b.Waited)
	}
	return lastNode + hedgeInterval(b, len(s.byNode))
}

// hedgeInterval returns how long b waits after the start of the nth attempt.
func hedgeInterval(b *bid, n int) time.Duration {
	interval := max(b.HedgeAfter, time.Millisecond)
	for ; n > 1 && interval < maxHedgeInterval; n-- {
		interval *= 2
	}
	return min(interval, maxHedgeInterval)
}

// prefers reports whether a should get the next attempt before b. It prefers the node
// with fewer attempts, because the fault may be in one process. It then prefers the
// caller with more time. Serving callers in order would give every attempt to a caller
// that is about to time out.
func (s *attempts) prefers(a, b *bid, now time.Duration) bool {
	timeLeft := func(b *bid) time.Duration { return min(b.arrived+b.TimeLeft-now, AmpleTime) }
	return cmp.Or(
		cmp.Compare(len(s.byNode[a.Node]), len(s.byNode[b.Node])),
		cmp.Compare(timeLeft(b), timeLeft(a)),
		cmp.Compare(a.arrived-a.Waited, b.arrived-b.Waited),
	) < 0
}
