package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A node that finds no peer cannot always conclude that it is the first member,
// because DNS and service registries lag behind the processes that they list:
//
//  1. Three pods start before their addresses are published.
//  2. Their first lookup fails, and the DNS server caches the failure.
//  3. Each pod becomes ready as a cluster of its own, and serves values that
//     were overwritten through another pod until the cached failure expires.
//
// A starting node therefore trusts its seeds only once they include the node
// itself. Such an answer also includes every member that was published earlier.
// If two nodes each find their own address among the seeds, the node that was
// published later thus also finds the earlier node and contacts it.
//
// A node that a seed has rejected knows that it is not the first member. It waits
// without a time limit, for as long as that seed is listed and rejects it.
//
// Only readiness waits. The node serves requests and accepts peers meanwhile.

const (
	// maxSeedWait bounds the wait, because some seeds never list this node. It
	// exceeds the 30 seconds for which cluster DNS servers usually cache an
	// answer.
	maxSeedWait = 45 * time.Second
	// selfDials is the number of consecutive connections to an address that
	// must reach this node before the address counts as this node's own. One
	// connection is not enough, because a load balancer picks this node from
	// time to time even if other members are running.
	selfDials = 10
)

var (
	errRejected   = errors.New("rejected by a seed")
	errFirstRound = errors.New("the first lookup of the seeds has not finished")
	// Unresponsive seeds can use up the time of the first round before the node
	// has contacted a live member. Later rounds have no time limit.
	errRoundIncomplete = errors.New("not all seeds have been contacted yet")
)

// A seedWait delays the readiness of a starting node until the node knows
// another member, its seeds list it, or maxSeedWait has passed. The wait never
// resumes, so a later DNS outage does not make a node unready.
type seedWait struct {
	ms *Membership

	mu      sync.Mutex
	reason  error // why the node is waiting, or nil if the wait is over
	expired bool  // whether maxSeedWait has passed
}

// newSeedWait returns the wait of a starting node. A client does not need this
// wait, because its readiness already requires a known member.
func newSeedWait(ms *Membership) *seedWait {
	w := &seedWait{ms: ms}
	if !ms.cfg.Client && (len(ms.cfg.Join) > 0 || ms.cfg.Discover != nil) {
		w.reason = errFirstRound
	}
	return w
}

// pending returns the reason for the wait, or nil if the wait is over.
func (w *seedWait) pending() error {
	w.mu.Lock()
	reason := w.reason
	w.mu.Unlock()
	// The view alone is not sufficient. Before a node has started gossip, its
	// view may list peers that it then fails to join.
	if reason != nil && w.hasGossipPeer() && len(w.ms.peers.Members()) > 0 {
		w.update(nil)
		return nil
	}
	return reason
}

func (w *seedWait) hasGossipPeer() bool {
	g := w.ms.gossip.Load()
	return g != nil && len(g.Members()) > 1
}

// update replaces the reason for the wait and returns the previous reason. A
// nil reason ends the wait. If the wait is already over, update does nothing
// and returns nil.
func (w *seedWait) update(reason error) (previous error) {
	w.mu.Lock()
	previous = w.reason
	if previous != nil {
		w.reason = reason
	}
	w.mu.Unlock()
	if previous != nil && reason == nil {
		w.ms.local.View.Notify() // The view is unchanged, so wake AwaitReady explicitly.
	}
	return previous
}

// run enforces maxSeedWait. It returns after that time, or earlier if the wait is
// over or ctx is done.
func (w *seedWait) run(ctx context.Context) {
	limited, cancel := context.WithTimeout(ctx, maxSeedWait)
	defer cancel()
	if w.ms.local.View.Await(limited, func(*cluster.View) bool { return w.pending() == nil }) || ctx.Err() != nil {
		return
	}
	w.mu.Lock()
	w.expired = true
	w.mu.Unlock()
	w.giveUpIfExpired()
}

// giveUpIfExpired ends the wait if maxSeedWait has passed, unless a seed rejects this
// node or the node has not started gossip and may yet be rejected.
func (w *seedWait) giveUpIfExpired() {
	w.mu.Lock()
	reason := w.reason
	expired := w.expired
	w.mu.Unlock()
	if !expired || reason == nil || errors.Is(reason, errRejected) || w.ms.gossip.Load() == nil {
		return
	}
	message := "gave up waiting for the seeds"
	if w.ms.hasReachedMinSize() {
		message += "; ready as a single-node cluster"
	}
	w.ms.local.Warn(message, "err", reason, "duration", maxSeedWait)
	w.update(nil)
}

// observe updates the wait with the outcome of a discovery round. roundErr is not
// nil if Config.Discover failed or the round was cut short.
func (w *seedWait) observe(results []seedResult, roundErr error) {
	// A node runs another round when it starts gossip, and is not ready before
	// then. If it has joined a peer, the wait ends when the view has that peer.
	if w.pending() == nil || w.ms.gossip.Load() == nil || w.hasGossipPeer() {
		return
	}
	reason := cmp.Or(checkRejected(results), w.checkListed(results, roundErr))
	switch previous := w.update(reason); {
	case previous == nil || reason == nil || sameError(previous, reason):
	case errors.Is(reason, errRejected):
		w.ms.local.Error("not ready: the cluster rejects this node", "err", reason)
	default:
		w.ms.local.Log.Info("not ready: waiting until a peer responds or the seeds list only this node", "err", reason)
	}
	w.giveUpIfExpired()
}

// checkRejected returns an error that wraps errRejected if a seed has rejected this node.
func checkRejected(results []seedResult) error {
	for _, r := range results {
		for _, err := range r.joinErrs {
			if peer.IsRejection(err) || errors.As(err, new(ownAddressError)) {
				return fmt.Errorf("%w: %w", errRejected, err)
			}
		}
	}
	return nil
}

// checkListed returns nil if all lookups of a round succeeded, and returned
// this node but no unresponsive member. If all seeds are static, it is enough that
// the round was complete.
func (w *seedWait) checkListed(results []seedResult, roundErr error) error {
	failures := []error{roundErr}
	var sources []string
	listed := false
	var unanswered []error
	for _, r := range results {
		failures = append(failures, r.lookupErr)
		if r.dynamic {
			listed = listed || r.self
			unanswered = append(unanswered, r.joinErrs...)
		}
		if !isStatic(r.Addr) && slices.Contains(w.ms.cfg.Join, r.Addr) {
			sources = append(sources, r.Addr)
		}
	}
	if w.ms.cfg.Discover != nil {
		sources = append(sources, "Discover")
	}
	if err := errors.Join(failures...); err != nil || listed || len(sources) == 0 {
		return cmp.Or(err, errors.Join(unanswered...))
	}
	return fmt.Errorf("this node's address %s is not among the addresses from %s",
		w.ms.local.Addr, strings.Join(sources, ", "))
}
