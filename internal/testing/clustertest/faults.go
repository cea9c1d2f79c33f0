package clustertest

import (
	"context"
	"slices"
	"sync/atomic"
	"testing/synctest"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/peercachetest"
)

// OrphanRetention is how long a member keeps a shard that it no longer owns.
const OrphanRetention = 30 * time.Second

// PauseUntilRemoved pauses member 0 until the other members have replaced it.
func PauseUntilRemoved(c *peercachetest.Cluster) {
	c.Pause(0)
	c.WaitAgreeAmong(c.Running()[1:]...)
}

const (
	// StepAsideTime is how long the handoff of an overloaded member with little data may take,
	// from the start of the overload.
	StepAsideTime = 8 * time.Second
	// ReliefTime adds the grace period, in which writes still wait for the previous owner.
	ReliefTime = StepAsideTime + time.Second
)

// ResetLinks resets the connections between two sets of nodes, as the kernel
// eventually does during a partition. The in-memory network would otherwise
// keep them open forever.
func ResetLinks(c *peercachetest.Cluster, side, other []int) {
	for _, a := range side {
		for _, b := range other {
			c.Network.Reset(c.Host(a), c.Host(b))
		}
	}
}

// FailLinks applies fault to the link between node one and each of the other
// given nodes.
func FailLinks(c *peercachetest.Cluster, fault func(nw *peercachetest.Network, a, b string), one int, others ...int) {
	for _, other := range others {
		fault(c.Network, c.Host(one), c.Host(other))
	}
}

// RefuseTransfers makes a node refuse to send the pages of a shard transfer.
func RefuseTransfers(node *peercache.Node) { RefuseRequests(node, protocol.OpSync) }

// RefuseRequests makes a node refuse the requests of one kind until allow is called.
// If senders are given, it refuses only their requests.
func RefuseRequests(node *peercache.Node, op uint8, senders ...*peercache.Node) (allow func()) {
	synctest.Wait()
	var allowed atomic.Bool
	n := InternalsOf(node)
	serve := n.Peers.Inbound.Handler().Serve
	n.ReplaceServe(func(
		ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
	) mux.Reply {
		isSender := func(n *peercache.Node) bool { return n.Self().Incarnation == from.Incarnation }
		if req.Op == op && !allowed.Load() && (len(senders) == 0 || slices.ContainsFunc(senders, isSender)) {
			return mux.Reply{Code: protocol.ReplyNotOwner}
		}
		return serve(ctx, from, req, progress)
	})
	return func() { allowed.Store(true) }
}
