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
	compareEvery = 400 * time.Millisecond
	comparePause = 100 * time.Millisecond // what is on its way has that long to arrive before it counts as missing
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
type compares struct {
	shards  *Shards
	pending atomic.Int64             // shards, counted once for each other holder that may lack something of them
	owed    [ring.Shards]atomic.Bool // the holders may lack something of these, which is of another side of a split or of a snapshot

	mu     sync.Mutex                      // held for a whole round
	agreed map[uint64]*[ring.Shards]uint32 // guarded by mu; by member, the changes at which it lacked nothing
	done   [ring.Shards]uint32             // guarded by mu; the changes at which none lacked anything, in this view:
	serial uint64                          // guarded by mu
	lacks  bool                            // guarded by mu; a member lacked something in the last round, or did not answer
}

// run compares now and then, and when the view changed, until ctx ends.
func (c *compares) run(ctx context.Context) {
	for ctx.Err() == nil {
		changed := c.shards.local.View.Changed()
		c.round(ctx)
		c.shards.dropLeft()
		timer := time.NewTimer(compareEvery)
		select {
		case <-ctx.Done():
		case <-changed:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// A change is how far this node is with a shard, and by how many changes.
type change struct {
	protocol.ShardMarks
	changes uint32
}

// A comparison is what one member is told in a round.
type comparison = cluster.Group[ring.Member, change]

// round compares what changed with the other members that hold it.
func (c *compares) round(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.shards.store.Vectors.News() && !c.lacks && c.shards.local.View.Load().Serial == c.serial {
		return // nothing is new
	}
	comparisons := c.dueLocked()
	if len(comparisons) > 0 {
		task.Sleep(ctx, comparePause)
	}
	var wait sync.WaitGroup
	for _, k := range comparisons {
		agreed := c.agreed[k.To.Incarnation]
		if c.shards.peers.Healthy(k.To) {
			wait.Go(func() { c.compare(ctx, k, agreed) })
		}
	}
	wait.Wait()
	lacks := int64(0)
	for _, k := range comparisons {
		for _, s := range k.Items {
			if c.agreed[k.To.Incarnation][s.Shard] != s.changes {
				c.done[s.Shard] = s.changes - 1
				lacks++
			}
		}
	}
	c.pending.Store(lacks)
	c.lacks = lacks > 0
}

// dueLocked lists what is to be compared, by the member to compare it with. It takes all of it
// for done already.
func (c *compares) dueLocked() []comparison {
	v := c.shards.local.View.Load()
	for incarnation := range c.agreed {
		if _, ok := v.Find(incarnation); !ok {
			delete(c.agreed, incarnation)
		}
	}
	var due cluster.Groups[ring.Member, change]
	for shard := range ring.Shards {
		changes := c.shards.store.Vectors.Changes(shard)
		if changes == c.done[shard] && v.Serial == c.serial {
			continue
		}
		c.done[shard] = changes
		if changes == 0 || !c.owed[shard].Load() && !v.Holds(c.shards.local.Incarnation, shard) {
			continue
		}
		how := c.shards.howFar(shard)
		for _, m := range v.Holders(shard) {
			if m.Incarnation == c.shards.local.Incarnation {
				continue
			}
			if c.agreed[m.Incarnation] == nil {
				c.agreed[m.Incarnation] = new([ring.Shards]uint32)
			}
			if agreed := &c.agreed[m.Incarnation][shard]; *agreed == changes {
				if !c.owed[shard].Load() {
					continue
				}
				*agreed = changes - 1 // it has to say so once more
			}
			due.Add(m, change{how, changes}, 0)
		}
	}
	c.serial = v.Serial
	return due.All
}

// compare tells one member how far this node is, and notes of which shards it lacks nothing.
func (c *compares) compare(ctx context.Context, k comparison, agreed *[ring.Shards]uint32) {
	var shards []protocol.ShardMarks
	var changes []uint32
	for _, s := range k.Items {
		if !c.shards.Underway.has(k.To.Incarnation, s.Shard) { // else in another round
			shards, changes = append(shards, s.ShardMarks), append(changes, s.changes)
		}
	}
	for first := 0; first < len(shards); first += protocol.MaxCompared {
		part := shards[first:min(first+protocol.MaxCompared, len(shards))]
		for i := range part { // a Clear may have come since they were due
			part[i].Cleared = c.shards.store.ClearDigest(part[i].Shard)
		}
		verdicts, err := c.shards.peers.CallCompare(ctx, k.To, true, part)
		if err != nil {
			return
		}
		for i, verdict := range verdicts {
			if verdict.Says&(protocol.YouLack|protocol.NotHolder) == 0 {
				c.agree(k.To, part[i].Shard, changes[first+i], agreed)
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
func (c *compares) agree(with ring.Member, shard int, changes uint32, agreed *[ring.Shards]uint32) {
	if !c.shards.local.View.Load().Holds(with.Incarnation, shard) {
		return
	}
	agreed[shard] = changes
	if c.shards.store.Vectors.Changes(shard) == changes {
		c.owed[shard].Store(false)
	}
}

// howFar returns how far this node is with a shard.
func (s *Shards) howFar(shard int) protocol.ShardMarks {
	return protocol.ShardMarks{Shard: shard, Cleared: s.store.ClearDigest(shard), Marks: s.store.Vectors.Marks(shard)}
}

// ServeCompare answers a member that tells how far it is with some shards.
func (s *Shards) ServeCompare(from mux.Identity, req mux.Request) mux.Reply {
	q, err := protocol.ReadCompare(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	v := s.local.View.Load()
	asker, known := v.Find(from.Incarnation)
	verdicts := make([]protocol.Verdict, len(q.Shards))
	var behind []int
	for i, told := range q.Shards {
		shard, verdict := told.Shard, &verdicts[i]
		if asker.Term != q.Term || !v.Holds(from.Incarnation, shard) {
			verdict.Says |= protocol.AskerUnseen
		}
		holder := v.Holds(s.local.Incarnation, shard)
		if !holder {
			verdict.Says |= protocol.NotHolder
			if !s.HasFor(from.Incarnation, shard) {
				continue
			}
		}
		verdict.Waits = s.waits(shard)
		if !q.Tells {
			s.settleUnmarked(shard, nil) // the marks have to cover all that is here, or the asker misses it
		}
		mine := s.store.Vectors.Marks(shard)
		differ := told.Cleared != s.store.ClearDigest(shard) // either may be behind
		if holder && (differ || !version.Covers(mine, told.Marks)) {
			verdict.Says |= protocol.YouLack
			behind = append(behind, shard)
		}
		if differ || !version.Covers(told.Marks, mine) || !q.Tells && len(told.Marks) == 0 && !s.isBare(shard) {
			verdict.Says |= protocol.ILack
		}
	}
	if known && q.Tells {
		s.behind(&asker, behind)
	}
	return mux.Reply{Body: protocol.EncodeVerdicts(verdicts)}
}

// waits lists the members that this node has yet to hear of a shard.
func (s *Shards) waits(shard int) []uint64 {
	if s.Filled(shard) {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rule.Missing(shard)
}
