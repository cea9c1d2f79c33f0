package membership

import (
	"fmt"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A node that is mounted in the application's HTTP server polls other members
// for the member list until it is announced. If no member responds before then,
// for example because it is the first node and does not yet serve its
// advertised address, the node is isolated. An isolated node uses a routing
// table that contains only itself, so it can cache the values that it loads.
//
// An isolated node rejects writes. It discards its data when it joins the
// cluster, and an acknowledged write must not be lost that way.

// isIsolated reports whether this node is unannounced and knows no other
// member. It returns false until the first discovery round has finished, which
// a node with its own listener also waits for.
func (ms *Membership) isIsolated() bool {
	if ms.cfg.Client || !ms.firstRoundDone.Load() || ms.announced.Load() {
		return false
	}
	polled := ms.polled.Load()
	return polled == nil || len(*polled) == 0
}

// selfInView adjusts this node's metadata for its own view while it is not yet
// announced. An isolated node appears as active. A node that knows other
// members is excluded from the routing table.
func (ms *Membership) selfInView(self protocol.NodeMeta) protocol.NodeMeta {
	switch {
	case ms.cfg.Standalone:
	case !ms.isIsolated():
		self.ClockSkewed = true
	case self.State == ring.Joining:
		self.State = ring.Active
	}
	return self
}

// CheckWritable returns an error if this node is isolated and must reject
// writes.
func (ms *Membership) CheckWritable() error {
	if !ms.isIsolated() {
		return nil
	}
	return fmt.Errorf("%w: write rejected: node has not joined the cluster or discovered any members",
		protocol.ErrUnavailable)
}

// activateIfAlone activates a newly announced node if gossip found no other
// member. It must run before the view switches to the gossip member list, so
// that the routing table does not change.
func (ms *Membership) activateIfAlone() {
	if g := ms.gossip.Load(); len(g.Members()) <= 1 {
		ms.becomeActive()
		ms.local.View.Notify() // The view is unchanged, so wake AwaitReady explicitly.
	}
}
