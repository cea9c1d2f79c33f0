package load

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// This file decides which callers of a claimed flight run their loaders. One attempt
// runs at first, and there are two reasons to run more:
//
//   - An attempt fails, or returns a value that no other caller may get. All callers are
//     then released to run their own loaders, as they would without a cache.
//   - The attempts are slow. Each node then starts one more attempt, a hedge, per hedge
//     interval (Dean and Barroso, "The Tail at Scale", 2013). The slow attempts remain valid.

// MaxHedgeAfter is the longest hedge interval.
const MaxHedgeAfter = 3 * time.Second

// An attempt is the run of one caller's loader under a claim.
type attempt struct {
	id      uint64
	flight  *flight
	request *protocol.ClaimRequest
	started time.Duration
	missed  int  // keepalive intervals since the last report
	overdue bool // whether the attempt has passed LoadTimeout or its caller's deadline
	isAside bool // whether the caller's node had stepped aside at the start
}

// A bid is a request that waits for a claim or for the result of a flight.
type bid struct {
	*protocol.ClaimRequest
	arrived     time.Duration
	hasFallback bool
	isProbe     bool   // whether the caller retries a failed load although it has a fallback
	interrupt   func() // ends the wait of the bid's request for all of its keys

	answered chan struct{} // closed when answer is set
	answer   error         // a Claim, ErrUnclaimed, or the reason to use the fallback
}

// began returns the time at which the caller started to wait.
func (b *bid) began() time.Duration { return b.arrived - b.Waited }

func (b *bid) hedgeInterval() time.Duration { return max(b.HedgeAfter, time.Millisecond) }

// attempts tracks the running attempts of a flight. The zero value has none. It does no
// I/O, and is not safe for concurrent use.
type attempts struct {
	byNode map[uint64][]*attempt // oldest first; no list is empty
	count  int
	// released is set if every caller may run its loader at once.
	released bool
}

func (s *attempts) add(a *attempt) {
	if s.byNode == nil {
		s.byNode = make(map[uint64][]*attempt)
	}
	s.byNode[a.request.Node] = append(s.byNode[a.request.Node], a)
	s.count++
}

func (s *attempts) remove(a *attempt) {
	node := a.request.Node
	s.byNode[node] = slices.DeleteFunc(s.byNode[node], func(other *attempt) bool { return other == a })
	s.count--
	if len(s.byNode[node]) == 0 {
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

// dueAt returns the time from which b justifies another attempt.
func (s *attempts) dueAt(b *bid) time.Duration {
	if s.released || s.count == 0 {
		return 0
	}
	if own := s.byNode[b.Node]; own != nil {
		return own[len(own)-1].started + b.hedgeInterval()
	}
	// The attempts of other nodes may hang for a reason that does not affect this node.
	since, allAside := b.began(), true
	for _, list := range s.byNode {
		since = min(since, list[0].started)
		allAside = allAside && list[0].isAside
	}
	if allAside {
		return 0 // No caller waits for an overloaded process.
	}
	return since + b.hedgeInterval()
}

// choose returns the bid that gets the next attempt. At least one bid must be due. choose
// prefers the nodes with the fewest attempts, because the fault may be in one process.
//
// Any bid of a node with a due bid may be chosen. Otherwise callers with short timeouts,
// which are always due first, would get all attempts although they cannot finish them.
func (s *attempts) choose(bids map[uint64]*bid, now time.Duration) *bid {
	dueNodes := make(map[uint64]bool)
	for _, b := range bids {
		dueNodes[b.Node] = dueNodes[b.Node] || s.dueAt(b) <= now
	}
	var oldest, newest *bid
	fewest := s.count + 1
	for _, b := range bids {
		switch running := len(s.byNode[b.Node]); {
		case !dueNodes[b.Node]:
		case running < fewest:
			fewest, oldest, newest = running, b, b
		case running == fewest && b.began() < oldest.began():
			oldest = b
		case running == fewest && b.began() > newest.began():
			newest = b
		}
	}
	if isBacklogged(now-oldest.began(), oldest.arrived+oldest.TimeLeft-now) {
		return newest
	}
	return oldest
}

// isBacklogged reports whether the newest caller should get the next attempt, given the
// times of the oldest caller (adaptive LIFO). The oldest caller normally goes first,
// because it may hold a resource that the running attempt needs, such as a connection.
// Under a backlog, however, every attempt would go to a caller that is about to time out.
func isBacklogged(waited, timeLeft time.Duration) bool { return timeLeft < waited/3*2 }
