package peercache

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// Members watch each other with the SWIM protocol of hashicorp/memberlist; see
// package internal/network/gossip. Whenever a member joins, leaves, dies or
// changes its metadata, gossip wakes Node.loop, which installs a new view (ring.go).
//
// This file also handles the two cases in which the other members may have removed
// this node although it is alive: a pause of the process, and a false positive of
// the failure detector.

// A Heartbeat sets how members watch each other. The zero Heartbeat takes a
// dead peer out of every member's table within 3 seconds. All members should
// have the same.
type Heartbeat struct {
	// Interval is the time between two probes that a member sends; each
	// goes to one other member. 0: 200 ms. At least 10 ms, at most a minute.
	Interval time.Duration

	// Timeout is roughly how long a member may be unresponsive before it is removed
	// from the routing table, and how long a connection may be silent before it is
	// replaced. If zero, it is 2 s or ten Intervals, whichever is longer.
	// At least five Intervals, at most an hour.
	Timeout time.Duration
}

// loop is the one goroutine that changes views.
func (n *Node) loop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-n.kick:
			n.refresh()
		case done := <-n.flush:
			n.refresh()
			close(done)
		}
	}
}

// wake makes the loop look at the members again. It never blocks.
func (n *Node) wake() {
	select {
	case n.kick <- struct{}{}:
	default:
	}
}

// announcement is what this node tells others about itself at this moment.
func (n *Node) announcement() *protocol.NodeMeta {
	return &protocol.NodeMeta{
		Member:            n.local.Self(),
		ReplicationFactor: n.cfg.ReplicationFactor,
		Algorithm:         ring.Algorithm,
		ClockSkewed:       n.local.Skew.Skewed(),
		MaxValueBytes:     n.memory.ValueLimit(),
		Rejoins:           n.local.Rejoins.Load(),
	}
}

// refreshed waits until the loop has looked at the members.
func (n *Node) refreshed(ctx context.Context) {
	done := make(chan struct{})
	select {
	case n.flush <- done:
	case <-ctx.Done():
		return
	}
	select {
	case <-done:
	case <-ctx.Done():
	}
}

// calledDead is called when another member has had this node out of its tables.
func (n *Node) calledDead() {
	n.shards.DeclaredDead()
	n.forgetNear()
}

// paused is called once after the process has been paused. The other members may
// have removed this node from their routing tables, so it closes all connections,
// which discards buffered messages, and rejoins the cluster.
func (n *Node) paused(d time.Duration) {
	n.local.Log.Warn("this process did not run for a while", "duration", d)
	n.survey.RecordPause(d)
	pause := n.shards.MarkStale()
	n.forgetNear()
	before := n.local.View.Load().RecentMembers(n.local.Clock.Now())
	n.local.Go(func(ctx context.Context) {
		n.peers.Inbound.CloseAll()
		n.peers.Disconnect()
		n.membership.Rejoin(ctx)
		n.shards.Rejoin(ctx, pause, before)
	})
}

// WaitReady waits until this node is active, has synced the shards that it owns,
// and all members that it knows have the same routing table. A client waits until it
// knows the cluster and the members agree. After that, no key is loaded twice
// because two members disagree about its owners.
//
// A member that sees another table, or does not answer, is waited for 5 s at most,
// or twice Heartbeat.Timeout if that is more. A node that reaches no other is ready by
// itself, as the first of a cluster has to be, and has said so (see [Config].Join);
// [Node.WaitMembers] waits for a minimum number of members.
//
// When there are [Linearizable] caches it also waits until this node may answer for them.
//
// WaitReady tells of the moment when it returns: a later change of the cluster may
// give the node more to fetch. It returns ctx's error, or [ErrClosed]. When ctx has
// ended before the call, it tells at once whether this node is ready, and asks
// no other member.
func (n *Node) WaitReady(ctx context.Context) error { return n.WaitMembers(ctx, 0) }

// WaitMembers is [Node.WaitReady], but that it also waits until at least so many
// members are active, itself included unless it is a client. It is for programs that
// know how many processes they are, such as tests and first deployments: a node that
// waits for members that never come is never ready. When ctx ends, the error says how
// many there are, and which addresses of Join and Discover do not answer, and why.
func (n *Node) WaitMembers(ctx context.Context, members int) error {
	if err := n.membership.AwaitReady(ctx, members); err != nil {
		return err
	}
	return n.linear.AwaitReady(ctx)
}
