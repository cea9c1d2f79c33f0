package repair

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	antiEntropyInterval = 400 * time.Millisecond
	antiEntropyDelay    = 100 * time.Millisecond // what is on its way has that long to arrive before it counts as missing
)

// compares lets the holders of a shard find out which of them missed a write. A
// write is missed when a link was cut, a connection refused, a stamper died, a
// caller did not wait or a copy of a load was not sent again. All of that shows as
// a difference of their vectors.
//
// A holder tells the others how far it is, of the shards that changed since they
// last agreed. One that is behind fetches what it lacks from the holder that told
// it. A member that held a shard on another side of a split tells the holders, too,
// until they have what it has: they may not know that there was another side.
type antiEntropy struct {
	shards         *Shards
	pending        atomic.Int64             // shards, counted once for each other holder that may lack something of them
	pendingHandoff [ring.Shards]atomic.Bool // the holders may lack something of these, which is of another side of a split or of a snapshot

	mu         sync.Mutex                      // held for a whole round
	acked      map[uint64]*[ring.Shards]uint32 // guarded by mu; by member, the changes at which it lacked nothing
	done       [ring.Shards]uint32             // guarded by mu; the changes at which none lacked anything, in this view:
	viewSerial uint64                          // guarded by mu
	incomplete bool                            // guarded by mu; a member lacked something in the last round, or did not answer
}

// run compares now and then, and when the view changed, until ctx ends.
func (c *antiEntropy) run(ctx context.Context) {
	for ctx.Err() == nil {
		changed := c.shards.local.View.Changed()
		c.round(ctx)
		c.shards.dropOrphans()
		timer := time.NewTimer(antiEntropyInterval)
		select {
		case <-ctx.Done():
		case <-changed:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// A change is how far this node is with a shard, and by how many changes.
type shardChange struct {
	protocol.ShardVector
	changes uint32
}

// A comparison is what one member is told in a round.
type comparison = cluster.Batch[ring.Member, shardChange]

// round compares what changed with the other members that hold it.
func (c *antiEntropy) round(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.shards.store.Vectors.TakeDirty() && !c.incomplete && c.shards.local.View.Load().Serial == c.viewSerial {
		return // nothing is new
	}
	comparisons := c.dueLocked()
	if len(comparisons) > 0 {
		task.Sleep(ctx, antiEntropyDelay)
	}
	var wg sync.WaitGroup
	for _, k := range comparisons {
		acked := c.acked[k.To.Incarnation]
		if c.shards.peers.Healthy(k.To) {
			wg.Go(func() { c.compare(ctx, k, acked) })
		}
	}
	wg.Wait()
	lagging := int64(0)
	for _, k := range comparisons {
		for _, s := range k.Items {
			if c.acked[k.To.Incarnation][s.Shard] != s.changes {
				c.done[s.Shard] = s.changes - 1
				lagging++
			}
		}
	}
	c.pending.Store(lagging)
	c.incomplete = lagging > 0
}

// dueLocked lists what is to be compared, by the member to compare it with. It takes all of it
// for done already.
func (c *antiEntropy) dueLocked() []comparison {
	v := c.shards.local.View.Load()
	for incarnation := range c.acked {
		if _, ok := v.Find(incarnation); !ok {
			delete(c.acked, incarnation)
		}
	}
	var due cluster.Batches[ring.Member, shardChange]
	for shard := range ring.Shards {
		changes := c.shards.store.Vectors.ChangeCount(shard)
		if changes == c.done[shard] && v.Serial == c.viewSerial {
			continue
		}
		c.done[shard] = changes
		if changes == 0 || !c.pendingHandoff[shard].Load() && !v.IsWriteReplica(c.shards.local.Incarnation, shard) {
			continue
		}
		vector := c.shards.shardVector(shard)
		for _, m := range v.WriteReplicas(shard) {
			if m.Incarnation == c.shards.local.Incarnation {
				continue
			}
			if c.acked[m.Incarnation] == nil {
				c.acked[m.Incarnation] = new([ring.Shards]uint32)
			}
			if acked := &c.acked[m.Incarnation][shard]; *acked == changes {
				if !c.pendingHandoff[shard].Load() {
					continue
				}
				*acked = changes - 1 // it has to say so once more
			}
			due.Add(m, shardChange{vector, changes}, 0)
		}
	}
	c.viewSerial = v.Serial
	return due.All
}

// compare tells one member how far this node is, and notes of which shards it lacks nothing.
func (c *antiEntropy) compare(ctx context.Context, k comparison, acked *[ring.Shards]uint32) {
	var shards []protocol.ShardVector
	var changes []uint32
	for _, s := range k.Items {
		if !c.shards.InFlight.has(k.To.Incarnation, s.Shard) { // else in another round
			shards, changes = append(shards, s.ShardVector), append(changes, s.changes)
		}
	}
	for first := 0; first < len(shards); first += protocol.MaxCompareShards {
		part := shards[first:min(first+protocol.MaxCompareShards, len(shards))]
		for i := range part { // a Clear may have come since they were due
			part[i].Cleared = c.shards.store.ClearDigest(part[i].Shard)
		}
		verdicts, err := c.shards.peers.CallCompare(ctx, k.To, true, part)
		if err != nil {
			return
		}
		for i, verdict := range verdicts {
			if verdict.Flags&(protocol.ResponderBehind|protocol.NotReplica) == 0 {
				c.markAcked(k.To, part[i].Shard, changes[first+i], acked)
			}
		}
	}
}

// agree notes that a member lacks nothing of what it was told of a shard, at so many changes. If that is
// all that this node has, it owes the holders nothing any more.
//
//  1. This node is about to tell another one how far it is. 2. A write comes, and a view by
//     which neither holds the shard any more. 3. The other one, which still has the view from
//     before, lacks nothing of what it is told.
//
// So the member that says that has to be a holder now, or it is asked again when it is one.
func (c *antiEntropy) markAcked(with ring.Member, shard int, changes uint32, acked *[ring.Shards]uint32) {
	if !c.shards.local.View.Load().IsWriteReplica(with.Incarnation, shard) {
		return
	}
	acked[shard] = changes
	if c.shards.store.Vectors.ChangeCount(shard) == changes {
		c.pendingHandoff[shard].Store(false)
	}
}

// howFar returns how far this node is with a shard.
func (s *Shards) shardVector(shard int) protocol.ShardVector {
	return protocol.ShardVector{Shard: shard, Cleared: s.store.ClearDigest(shard), VersionVector: s.store.Vectors.VersionVector(shard)}
}

// ServeCompare answers a member that tells how far it is with some shards.
func (s *Shards) ServeCompare(from mux.Identity, req mux.Request) mux.Reply {
	q, err := protocol.ReadCompare(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	v := s.local.View.Load()
	requester, known := v.Find(from.Incarnation)
	verdicts := make([]protocol.Verdict, len(q.Shards))
	var behind []int
	for i, theirs := range q.Shards {
		shard, verdict := theirs.Shard, &verdicts[i]
		if requester.Rejoins != q.Rejoins || !v.IsWriteReplica(from.Incarnation, shard) {
			verdict.Flags |= protocol.RequesterUnknown
		}
		isReplica := v.IsWriteReplica(s.local.Incarnation, shard)
		if !isReplica {
			verdict.Flags |= protocol.NotReplica
			if !s.HasDataFor(from.Incarnation, shard) {
				continue
			}
		}
		verdict.Awaiting = s.pendingSources(shard)
		if !q.Notify {
			s.coverUntracked(shard, nil) // the marks have to cover all that is here, or the asker misses it
		}
		mine := s.store.Vectors.VersionVector(shard)
		differ := theirs.Cleared != s.store.ClearDigest(shard) // either may be behind
		if isReplica && (differ || !version.Covers(mine, theirs.VersionVector)) {
			verdict.Flags |= protocol.ResponderBehind
			behind = append(behind, shard)
		}
		if differ || !version.Covers(theirs.VersionVector, mine) || !q.Notify && len(theirs.VersionVector) == 0 && !s.isPristine(shard) {
			verdict.Flags |= protocol.RequesterBehind
		}
	}
	if known && q.Notify {
		s.markBehind(&requester, behind)
	}
	return mux.Reply{Body: protocol.EncodeVerdicts(verdicts)}
}

// waits lists the members that this node has yet to hear of a shard.
func (s *Shards) pendingSources(shard int) []uint64 {
	if s.Synced(shard) {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.PendingSources(shard)
}
