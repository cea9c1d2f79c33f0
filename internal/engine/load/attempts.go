package load

import (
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
	interrupt   func() // ends the wait of the bid's request for all of its keys

	answered chan struct{} // closed when answer is set
	answer   error         // a Claim, ErrUnclaimed, or the reason to use the fallback
}

// began returns the time at which the caller started to wait.
func (b *bid) began() time.Duration { return b.arrived - b.Waited }

// attempts tracks the running attempts of a flight. The zero value has none. It does no
// I/O, and is not safe for concurrent use.
type attempts struct {
	byNode map[uint64][]*attempt // oldest first; no list is empty
	count  int
	peak   int // highest count so far
	window int // number of attempts that failures allow, or 0 before the first failure
	failed int // failures that have not widened the window yet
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

// recordFailure widens the window after a has failed. Two conditions prevent a stampede:
//
//   - The older attempts have failed too, or are slow. Otherwise one process that fails
//     quickly would release the callers of all other processes.
//   - The window is in use. Otherwise it would grow throughout a long outage.
func (s *attempts) recordFailure(a *attempt, now time.Duration) {
	promising := func(other *attempt) bool { return other.id < a.id && now-other.started < a.request.HedgeAfter }
	if s.failed++; !slices.ContainsFunc(s.all(), promising) {
		s.window, s.failed = max(s.window, min(s.window+s.failed, 2*s.peak)), 0
	}
}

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
		return lastAttempt + hedgeInterval(b, s.count)
	}
	// A node that hangs must not keep the other nodes waiting by adding or replacing
	// attempts, so count only the nodes.
	if len(s.byNode) == 1 {
		lastNode = min(lastNode, b.began())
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

// choose returns the bid that gets the next attempt. bids must not be empty. It prefers
// the nodes with the fewest attempts, because the fault may be in one process.
func (s *attempts) choose(bids map[uint64]*bid, now time.Duration) *bid {
	var oldest, newest *bid
	fewest := s.count + 1
	for _, b := range bids {
		switch running := len(s.byNode[b.Node]); {
		case running < fewest:
			fewest, oldest, newest = running, b, b
		case running == fewest && b.began() < oldest.began():
			oldest = b
		case running == fewest && b.began() > newest.began():
			newest = b
		}
	}
	if IsBacklogged(now-oldest.began(), oldest.arrived+oldest.TimeLeft-now) {
		return newest
	}
	return oldest
}

// IsBacklogged reports whether the newest caller should get the next attempt, given the
// times of the oldest caller (adaptive LIFO). The oldest caller normally goes first,
// because it may hold a resource that the running attempt needs, such as a connection.
// Under a backlog, however, every attempt would go to a caller that is about to time out.
func IsBacklogged(waited, timeLeft time.Duration) bool { return timeLeft < waited/3*2 }
