package replication

import (
	"context"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// SpreadFloor brings a floor to all other holders of shards. It returns those that did
// not confirm it, and why.
func (r *Replicator) ReplicateWatermark(ctx context.Context, ns *store.Namespace, watermark version.Version, shards []int) (missing []ring.Member, cause error) {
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

// PassOnFloor is PassOn for a floor.
func (r *Replicator) ForwardWatermark(ctx context.Context, ns *store.Namespace, watermark version.Version, shards []int, from uint64) {
	sent := make(sentSet)
	for _, shard := range shards {
		sent.add(from, shard, true)
	}
	r.deliverWatermark(ctx, ns, watermark, r.groupShardsByTarget(shards, sent))
}

// bringFloor brings a floor to members, and returns those that did not confirm it and
// why. For former owners it waits a moment only.
func (r *Replicator) deliverWatermark(ctx context.Context, ns *store.Namespace, watermark version.Version, groups shardsByTarget) (missing []ring.Member, cause error) {
	deliveries := make([]*delivery, 0, len(groups))
	for _, g := range groups {
		d := &delivery{to: g.To, op: protocol.OpWatermark, body: protocol.EncodeWatermark(ns.Name, watermark, g.Items), maxTimestamp: watermark.Time}
		deliveries = append(deliveries, d)
		r.start(d)
		defer d.detach()
	}
	briefCtx, cancel := context.WithTimeout(ctx, r.local.Timeouts.SilenceTimeout)
	defer cancel()
	for _, d := range deliveries {
		if d.to.PreviousOwner {
			select {
			case <-d.done:
			case <-briefCtx.Done():
			}
			continue
		}
		select {
		case <-d.done:
			if d.err != nil {
				missing, cause = append(missing, d.to.Member), d.err
			}
		case <-ctx.Done():
			missing, cause = append(missing, d.to.Member), ctx.Err()
		}
	}
	return missing, cause
}

// HearClocks asks the other holders of shards that are not filled here, so that the clock of this
// node is past theirs.
//
//  1. Another owner, with a clock that is ahead, stamps a write. 2. It does not come
//     here. 3. This node stamps a Clear.
//
// The Clear would be older than the write.
func (r *Replicator) SyncClock(ctx context.Context, shards []int) {
	syncing := slices.DeleteFunc(slices.Clone(shards), r.shards.Synced)
	ctx, cancel := context.WithTimeout(ctx, r.local.Timeouts.SilenceTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, g := range r.groupShardsByTarget(syncing, make(sentSet)) {
		wg.Go(func() {
			// The clock is in every reply. It may have been moved by a stamp.
			if reply, err := r.peers.Call(ctx, g.To.Member, mux.Request{Op: protocol.OpPing}, nil); err == nil {
				r.local.HLC.ObserveTimestamp(reply.Fields.Clock)
			}
		})
	}
	wg.Wait()
}

// takerGroups are shards by the members that get what is said of them.
type shardsByTarget = []cluster.Batch[cluster.ReplicationTarget, int]

// takersOfShards lists the members that get what is said of shards, each with its shards, as far
// as it was not sent to them yet. Former owners are among them: a member with an older table may ask one.
func (r *Replicator) groupShardsByTarget(shards []int, sent sentSet) shardsByTarget {
	var groups cluster.Batches[cluster.ReplicationTarget, int]
	v, now := r.local.View.Load(), r.local.Clock.Now()
	for _, shard := range shards {
		for _, to := range v.AppendReplicationTargets(nil, shard, now) {
			if to.Incarnation == r.local.Incarnation || !sent.needs(to, shard) {
				continue
			}
			sent.add(to.Incarnation, shard, !to.PreviousOwner)
			groups.Add(to, shard, 0)
		}
	}
	return groups.All
}
