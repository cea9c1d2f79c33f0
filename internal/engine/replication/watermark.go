package replication

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// ReplicateWatermark sends the watermark of a Clear to all other replicas of
// the given shards. It returns the replicas that did not acknowledge the
// watermark, and the reason.
func (r *Replicator) ReplicateWatermark(
	ctx context.Context, ns *store.Namespace, watermark version.Version, shards []int,
) (missing []ring.Member, cause error) {
	sent := make(sentSet)
	for len(missing) == 0 {
		groups := r.groupShardsByTarget(shards, sent)
		if len(groups) == 0 {
			break
		}
		missing, cause = r.deliverWatermark(ctx, ns, watermark, groups)
	}
	return missing, cause
}

// ForwardWatermark is like Forward, but sends the watermark of a Clear instead
// of entries.
func (r *Replicator) ForwardWatermark(
	ctx context.Context, ns *store.Namespace, watermark version.Version, shards []int, from uint64,
) {
	sent := make(sentSet)
	for _, shard := range shards {
		sent.add(from, shard, true)
	}
	r.deliverWatermark(ctx, ns, watermark, r.groupShardsByTarget(shards, sent))
}

// deliverWatermark sends the watermark of a Clear to each member in groups. It
// returns the replicas that did not acknowledge the watermark, and the reason.
// It ignores previous owners that fail, or that are silent and have adopted the view.
func (r *Replicator) deliverWatermark(
	ctx context.Context, ns *store.Namespace, watermark version.Version, groups shardsByTarget,
) (missing []ring.Member, cause error) {
	deliveries := make([]*delivery, 0, len(groups))
	for _, g := range groups {
		d := &delivery{
			r:      r,
			to:     g.To,
			opcode: protocol.OpWatermark,
			body:   protocol.EncodeWatermark(ns.Name, watermark, g.Items),
		}
		deliveries = append(deliveries, d)
	}
	r.deliver(ctx, deliveries)
	for _, d := range deliveries {
		switch {
		case d.isOptional():
		case !d.finished.Load():
			missing = append(missing, d.to.Member)
			cause = ctx.Err()
		case d.err != nil:
			missing = append(missing, d.to.Member)
			cause = d.err
		}
	}
	return missing, cause
}

// SyncClock advances the local clock past the clocks of other replicas. It
// contacts the replicas of each given shard that is still syncing. This
// prevents a Clear from missing an earlier write:
//
//  1. Another owner, whose clock is ahead, assigns a version to a write.
//  2. The write does not reach this node.
//  3. This node picks a clear watermark that is below the write's version.
//
// SyncClock goes on without a silent replica. A write that only this replica has seen
// is then ordered against the Clear by the wall clocks, as in a partition.
func (r *Replicator) SyncClock(ctx context.Context, shards []int) {
	syncing := slices.DeleteFunc(slices.Clone(shards), r.shards.Synced)
	ping := mux.Request{Op: protocol.OpPing}
	var wg sync.WaitGroup
	for _, g := range r.groupShardsByTarget(syncing, make(sentSet)) {
		wg.Go(func() {
			// Every reply carries the peer's clock, which is at least as high
			// as any version that the peer has seen.
			if reply, err := r.peers.Call(ctx, g.To.Member, ping, r.peers.Brief()); err == nil {
				r.local.HLC.ObserveTimestamp(reply.Fields.Clock)
			}
		})
	}
	wg.Wait()
}

// shardsByTarget groups shard numbers by replication target.
type shardsByTarget = []cluster.Batch[cluster.ReplicationTarget, int]

// groupShardsByTarget returns the shards to send to each replication target. It
// skips the (target, shard) pairs that are already in the set sent, and adds
// the new pairs to that set. Previous owners count as targets, because a member
// with an older routing table may still read from them.
func (r *Replicator) groupShardsByTarget(shards []int, sent sentSet) shardsByTarget {
	var groups cluster.Batches[cluster.ReplicationTarget, int]
	v := r.local.View.Load()
	now := time.Now()
	var targets []cluster.ReplicationTarget
	for _, shard := range shards {
		targets = v.AppendReplicationTargets(targets[:0], shard, now)
		for _, to := range targets {
			if to.Incarnation == r.local.Incarnation || !sent.needs(to, shard) {
				continue
			}
			sent.add(to.Incarnation, shard, !to.PreviousOwner)
			groups.Add(to, shard, 0)
		}
	}
	return groups.All
}
