package peercache

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/cluster"
)

// Which copies this node holds follows from its view, and from whether it ran all the time.
// How they are filled and kept equal is internal/repair; how writes come to them,
// internal/replication.

// follow swaps a new view in, and has what this node owns by it filled.
func (n *Node) follow(before, after *cluster.View) {
	lost := n.shards.Follow(before, after)
	n.local.View.Swap(after)
	after.SeenBy(n.local.Incarnation, n.local.Clock.Now)
	if lost {
		n.forgetNear() // writes to what this node owns no more are not told to it
	}
}

// calledDead is called when another member has had this node out of its tables.
func (n *Node) calledDead() {
	n.shards.CalledDead()
	n.forgetNear()
}

// paused is called once after this node did not run for a while: the others may have taken it out of
// their tables. All connections are closed, so that nothing they still hold is read, and the others asked anew.
func (n *Node) paused(d time.Duration) {
	n.local.Log.Warn("this process did not run for a while", "duration", d)
	n.survey.Paused(d)
	pause := n.shards.Stale()
	n.forgetNear()
	before := n.local.View.Load().Recent(n.local.Clock.Now())
	n.local.Go(func(ctx context.Context) {
		n.peers.Inbound.CloseAll()
		n.peers.Disconnect()
		n.membership.CameBack(ctx)
		n.shards.Reunite(ctx, pause, before)
	})
}
