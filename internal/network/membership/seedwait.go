package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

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

	mu     sync.Mutex
	reason error // why the node is waiting, or nil if the wait is over
}

// newSeedWait returns the wait of a starting node. A node whose seeds are all
// static does not wait, unless it has more than seedConcurrency seeds. A client
// does not need this wait, because its readiness already requires a known member.
func newSeedWait(ms *Membership) *seedWait {
	w := &seedWait{ms: ms}
	hasName := slices.ContainsFunc(ms.cfg.Join, func(seed string) bool { return !isStatic(seed) })
	if !ms.cfg.Client && (hasName || ms.cfg.Discover != nil || len(ms.cfg.Join) > seedConcurrency) {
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
	if previous = w.reason; previous != nil {
		w.reason = reason
	}
	w.mu.Unlock()
	if previous != nil && reason == nil {
		w.ms.local.View.Notify() // The view is unchanged, so wake AwaitReady explicitly.
	}
	return previous
}

// run ends the wait after maxSeedWait. It returns when the wait is over or ctx
// is done.
func (w *seedWait) run(ctx context.Context) {
	limited, cancel := context.WithTimeout(ctx, maxSeedWait)
	defer cancel()
	if w.ms.local.View.Await(limited, func(*cluster.View) bool { return w.pending() == nil }) || ctx.Err() != nil {
		return
	}
	// A node that has not started gossip logs its own reason for being unready.
	if reason := w.pending(); reason != nil && w.ms.gossip.Load() != nil {
		w.ms.local.Warn("gave up waiting for the seeds; ready as a single-node cluster",
			"err", reason, "duration", maxSeedWait)
	}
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
	reason := w.checkListed(results, roundErr)
	if previous := w.update(reason); previous != nil && reason != nil && !sameError(previous, reason) {
		w.ms.local.Warn("not ready: waiting until a peer responds or the seeds list this node",
			"err", reason, "duration", maxSeedWait)
	}
}

// checkListed returns nil if all lookups of a round succeeded and at least one
// of them returned this node. Not every lookup has to return this node, because
// Join may have one host name for each member. If all seeds are static, it is
// enough that the round was complete.
func (w *seedWait) checkListed(results []seedResult, roundErr error) error {
	failures := []error{roundErr}
	var sources []string
	listed := false
	for _, r := range results {
		failures = append(failures, r.lookupErr)
		listed = listed || r.dynamic && r.self
		if !isStatic(r.Addr) && slices.Contains(w.ms.cfg.Join, r.Addr) {
			sources = append(sources, r.Addr)
		}
	}
	if w.ms.cfg.Discover != nil {
		sources = append(sources, "Discover")
	}
	if err := errors.Join(failures...); err != nil || listed || len(sources) == 0 {
		return err
	}
	return fmt.Errorf("this node's address %s is not among the addresses from %s",
		w.ms.local.Addr, strings.Join(sources, ", "))
}
