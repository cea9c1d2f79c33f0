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
func (r *Replicator) SpreadFloor(ctx context.Context, ns *store.Namespace, floor version.Version, shards []int) (missing []ring.Member, cause error) {
	sent := make(sentTo)
	for len(missing) == 0 {
		groups := r.takersOfShards(shards, sent)
		if len(groups) == 0 {
			break
		}
		missing, cause = r.bringFloor(ctx, ns, floor, groups)
	}
	return missing, cause
}

// PassOnFloor is PassOn for a floor.
func (r *Replicator) PassOnFloor(ctx context.Context, ns *store.Namespace, floor version.Version, shards []int, from uint64) {
	sent := make(sentTo)
	for _, shard := range shards {
		sent.note(from, shard, true)
	}
	r.bringFloor(ctx, ns, floor, r.takersOfShards(shards, sent))
}

// bringFloor brings a floor to members, and returns those that did not confirm it and
// why. For former owners it waits a moment only.
func (r *Replicator) bringFloor(ctx context.Context, ns *store.Namespace, floor version.Version, groups takerGroups) (missing []ring.Member, cause error) {
	deliveries := make([]*delivery, 0, len(groups))
	for _, g := range groups {
		d := &delivery{to: g.To, op: protocol.OpFloor, body: protocol.EncodeShards(ns.Name, floor, g.Items), stamp: floor.Time}
		deliveries = append(deliveries, d)
		r.start(d)
		defer d.leave()
	}
	patience, cancel := context.WithTimeout(ctx, r.local.Times.Silence)
	defer cancel()
	for _, d := range deliveries {
		if d.to.Former {
			select {
			case <-d.done:
			case <-patience.Done():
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
func (r *Replicator) HearClocks(ctx context.Context, shards []int) {
	unfilled := slices.DeleteFunc(slices.Clone(shards), r.shards.Filled)
	ctx, cancel := context.WithTimeout(ctx, r.local.Times.Silence)
	defer cancel()
	var wait sync.WaitGroup
	for _, g := range r.takersOfShards(unfilled, make(sentTo)) {
		wait.Go(func() {
			// The clock is in every reply. It may have been moved by a stamp.
			if reply, err := r.peers.Call(ctx, g.To.Member, mux.Request{Op: protocol.OpPing}, nil); err == nil {
				r.local.HLC.ObserveStamp(reply.Fields.Clock)
			}
		})
	}
	wait.Wait()
}

// takerGroups are shards by the members that get what is said of them.
type takerGroups = []cluster.Group[cluster.Taker, int]

// takersOfShards lists the members that get what is said of shards, each with its shards, as far
// as it was not sent to them yet. Former owners are among them: a member with an older table may ask one.
func (r *Replicator) takersOfShards(shards []int, sent sentTo) takerGroups {
	var groups cluster.Groups[cluster.Taker, int]
	v, now := r.local.View.Load(), r.local.Clock.Now()
	for _, shard := range shards {
		for _, to := range v.AppendTakers(nil, shard, now) {
			if to.Incarnation == r.local.Incarnation || !sent.lacks(to, shard) {
				continue
			}
			sent.note(to.Incarnation, shard, !to.Former)
			groups.Add(to, shard, 0)
		}
	}
	return groups.All
}
