package repair

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/shard"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A round is what fills shards, or what mends them: neither waits for the
// other.
type syncWorker struct {
	repair bool
	wake   chan struct{} // holds a token when there is something to do
}

func (s *Shards) wakeUp() {
	signal(s.transfers.wake)
	signal(s.repairs.wake)
}

// sources lists the members that may hold something of a shard that this node lacks, or all other
// holders if it lacks nothing.
func (s *Shards) sources(shard int) (sources []ring.Member) {
	s.mu.Lock()
	missing := s.machine.PendingSources(shard)
	s.mu.Unlock()
	v := s.local.View.Load()
	if len(missing) == 0 {
		return slices.DeleteFunc(v.WriteReplicas(shard), func(m ring.Member) bool { return m.Incarnation == s.local.Incarnation })
	}
	for _, id := range missing {
		if m, alive := v.Find(id); alive {
			sources = append(sources, m.Member)
		}
	}
	return sources
}

// run fills or mends shards until ctx ends.
func (s *Shards) run(ctx context.Context, r *syncWorker) {
	backoff := minSyncBackoff
	for {
		delay := time.Hour
		if s.syncOnce(ctx, r) {
			backoff = minSyncBackoff
		} else {
			delay, backoff = backoff, min(2*backoff, maxSyncBackoff)
		}
		timer := time.NewTimer(delay)
		select {
		case <-ctx.Done():
			timer.Stop()
			return
		case <-r.wake:
			timer.Stop()
			backoff = minSyncBackoff
		case <-timer.C:
		}
	}
}

// fill hears all members that are still to be heard of some shard, and reports whether none is left.
func (s *Shards) syncOnce(ctx context.Context, r *syncWorker) bool {
	sources, ok := s.dueSources(r)
	if !ok || len(sources) == 0 {
		return ok
	}
	var wg sync.WaitGroup
	limit := make(chan struct{}, maxConcurrentSources)
	for _, g := range sources {
		wg.Go(func() {
			limit <- struct{}{}
			defer func() { <-limit }()
			s.syncFrom(ctx, &g.member, g.shards)
		})
	}
	wg.Wait()
	// WaitReady looks again, also when something is left:
	//
	//  1. A source gives some shards and not another one. 2. This node does not own that one any more, and
	//     WaitReady looks. 3. The others are filled. There is no further round.
	s.local.View.Notify()
	sources, ok = s.dueSources(r)
	return ok && len(sources) == 0
}

// A hearing is a member that is to be heard of some shards.
type sourceShards struct {
	member protocol.NodeMeta
	shards []int
}

// An incarnation is that of a member.
type incarnation uint64

// Same reports whether i and o are one member.
func (i incarnation) Same(o incarnation) bool { return i == o }

// toHear lists the members that are to be heard in a round. ok is false while it is not known where they are.
func (s *Shards) dueSources(r *syncWorker) (sources []sourceShards, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// 1. Follow marks a shard. 2. The members are looked up in the view from
	// before. 3. The new view is swapped in. So wait for it.
	v := s.local.View.Load()
	if s.IsRejoining() || v.Serial < s.viewSerial {
		return nil, false
	}
	var groups cluster.Batches[incarnation, int]
	for shard := range ring.Shards {
		if s.Synced(shard) || s.machine.NeedsTransfer(shard) == r.repair {
			continue
		}
		for _, id := range s.machine.PendingSources(shard) {
			groups.Add(incarnation(id), shard, 0)
		}
	}
	for _, g := range groups.All {
		if m, alive := v.Find(uint64(g.To)); alive {
			sources = append(sources, sourceShards{m, g.Items})
		}
	}
	return sources, true
}

// hear compares shards with a member, and copies those of which it has something that this node lacks.
func (s *Shards) syncFrom(ctx context.Context, m *protocol.NodeMeta, shards []int) {
	req := s.newSyncRequest(m, shards)
	ahead := s.compareWith(ctx, m.Member, shards, req)
	s.fetchFrom(ctx, m.Member, ahead, func(number int, f *shardFetch) {
		if f != nil && f.rejected && s.shouldRefetch(number) {
			return
		}
		var pending []uint64
		if f != nil {
			pending = f.pendingSources
		}
		s.handleResponse(req.response(number, pending), f)
	})
}

// mostAgain is how often a shard is copied again of which something was not taken.
const maxRefetches = 8

// asksAgain reports whether a shard is to be copied again of which something was not taken.
//
//  1. A member sends what it has of a shard. 2. A write comes here, and expires. It leaves its version in the floor. 3. What was
//     sent arrives. It is older than the floor, and may have been deleted, as far as this node can tell.
//
// Mostly the member knows of the write, too, when it is asked again. One that never does lacks writes itself.
func (s *Shards) shouldRefetch(shard int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.progress[shard]
	if c == nil {
		c = new(syncProgress)
		s.progress[shard] = c
	}
	c.retries++
	return c.retries <= maxRefetches
}

// A request is what this node knew when it asked a member for shards.
type syncRequest struct {
	source shard.Member
	rounds map[int]shard.Round
}

// answer returns what the rule is told when the member has answered for a shard.
func (r syncRequest) response(number int, pending []uint64) shard.Response {
	return shard.Response{Shard: number, From: r.source, Round: r.rounds[number], Pending: pending}
}

// ask begins to ask a member for shards.
func (s *Shards) newSyncRequest(m *protocol.NodeMeta, shards []int) syncRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	req := syncRequest{machineMember(m), make(map[int]shard.Round, len(shards))}
	for _, number := range shards {
		req.rounds[number] = s.machine.Round(number)
	}
	return req
}

// told takes the answer of a member, and what was copied from there; nil: nothing.
func (s *Shards) handleResponse(a shard.Response, f *shardFetch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f != nil && s.machine.Round(a.Shard) == a.Round && !s.Synced(a.Shard) {
		c := s.progress[a.Shard]
		if c == nil {
			c = new(syncProgress)
			s.progress[a.Shard] = c
		}
		if c.round != a.Round {
			c.round, c.fetches = a.Round, nil
		}
		c.fetches = append(slices.DeleteFunc(c.fetches, func(o *shardFetch) bool { return o.source == f.source }), f)
	}
	s.machine.HandleResponse(a)
	s.reportLocked()
}

// reportLocked says that nothing is missing any more, when something was.
func (s *Shards) reportLocked() {
	if s.synced.shards > 0 && s.machine.SyncingCount() == 0 {
		received := s.traffic.received.Load()
		s.Hooks.Synced(s.synced.shards, received-s.synced.bytes)
		s.synced = syncTotals{bytes: received}
	}
}

// adoptLocked is called when this node has heard all of a shard, before it serves it.
func (s *Shards) finishSyncLocked(shard int) {
	var fetches []*shardFetch
	if f := s.progress[shard]; f != nil && f.round == s.machine.Round(shard) {
		fetches = f.fetches
	}
	s.finishSync(shard, fetches)
	delete(s.progress, shard)
	if !s.Synced(shard) { // else there is no other member
		s.synced.shards++
	}
}
