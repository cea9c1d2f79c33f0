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
type round struct {
	mend bool
	wake chan struct{} // holds a token when there is something to do
}

func (s *Shards) wakeUp() {
	signal(s.fills.wake)
	signal(s.mends.wake)
}

// sources lists the members that may hold something of a shard that this node lacks, or all other
// holders if it lacks nothing.
func (s *Shards) sources(shard int) (sources []ring.Member) {
	s.mu.Lock()
	missing := s.rule.Missing(shard)
	s.mu.Unlock()
	v := s.local.View.Load()
	if len(missing) == 0 {
		return slices.DeleteFunc(v.Holders(shard), func(m ring.Member) bool { return m.Incarnation == s.local.Incarnation })
	}
	for _, id := range missing {
		if m, living := v.Find(id); living {
			sources = append(sources, m.Member)
		}
	}
	return sources
}

// run fills or mends shards until ctx ends.
func (s *Shards) run(ctx context.Context, r *round) {
	retry := syncRetry
	for {
		pause := time.Hour
		if s.fill(ctx, r) {
			retry = syncRetry
		} else {
			pause, retry = retry, min(2*retry, lastSyncRetry)
		}
		timer := time.NewTimer(pause)
		select {
		case <-ctx.Done():
			timer.Stop()
			return
		case <-r.wake:
			timer.Stop()
			retry = syncRetry
		case <-timer.C:
		}
	}
}

// fill hears all members that are still to be heard of some shard, and reports whether none is left.
func (s *Shards) fill(ctx context.Context, r *round) bool {
	asked, ok := s.toHear(r)
	if !ok || len(asked) == 0 {
		return ok
	}
	var wait sync.WaitGroup
	limit := make(chan struct{}, syncAtOnce)
	for _, g := range asked {
		wait.Go(func() {
			limit <- struct{}{}
			defer func() { <-limit }()
			s.hear(ctx, &g.member, g.shards)
		})
	}
	wait.Wait()
	// WaitReady looks again, also when something is left:
	//
	//  1. A source gives some shards and not another one. 2. This node does not own that one any more, and
	//     WaitReady looks. 3. The others are filled. There is no further round.
	s.local.View.Notify()
	asked, ok = s.toHear(r)
	return ok && len(asked) == 0
}

// A hearing is a member that is to be heard of some shards.
type hearing struct {
	member protocol.NodeMeta
	shards []int
}

// An incarnation is that of a member.
type incarnation uint64

// Same reports whether i and o are one member.
func (i incarnation) Same(o incarnation) bool { return i == o }

// toHear lists the members that are to be heard in a round. ok is false while it is not known where they are.
func (s *Shards) toHear(r *round) (asked []hearing, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// 1. Follow marks a shard. 2. The members are looked up in the view from
	// before. 3. The new view is swapped in. So wait for it.
	v := s.local.View.Load()
	if s.IsAway() || v.Serial < s.serial {
		return nil, false
	}
	var groups cluster.Groups[incarnation, int]
	for shard := range ring.Shards {
		if s.Filled(shard) || s.rule.Fills(shard) == r.mend {
			continue
		}
		for _, id := range s.rule.Missing(shard) {
			groups.Add(incarnation(id), shard, 0)
		}
	}
	for _, g := range groups.All {
		if m, living := v.Find(uint64(g.To)); living {
			asked = append(asked, hearing{m, g.Items})
		}
	}
	return asked, true
}

// hear compares shards with a member, and copies those of which it has something that this node lacks.
func (s *Shards) hear(ctx context.Context, m *protocol.NodeMeta, shards []int) {
	asked := s.ask(m, shards)
	ahead := s.compared(ctx, m.Member, shards, asked)
	s.fetchFrom(ctx, m.Member, ahead, func(number int, f *shardFetch) {
		if f != nil && f.barred && s.asksAgain(number) {
			return
		}
		var waits []uint64
		if f != nil {
			waits = f.waits
		}
		s.told(asked.answer(number, waits), f)
	})
}

// mostAgain is how often a shard is copied again of which something was not taken.
const mostAgain = 8

// asksAgain reports whether a shard is to be copied again of which something was not taken.
//
//  1. A member sends what it has of a shard. 2. A write comes here, and expires. It leaves its version in the floor. 3. What was
//     sent arrives. It is older than the floor, and may have been deleted, as far as this node can tell.
//
// Mostly the member knows of the write, too, when it is asked again. One that never does lacks writes itself.
func (s *Shards) asksAgain(shard int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.from[shard]
	if c == nil {
		c = new(filling)
		s.from[shard] = c
	}
	c.again++
	return c.again <= mostAgain
}

// A request is what this node knew when it asked a member for shards.
type request struct {
	of     shard.Member
	rounds map[int]shard.Round
}

// answer returns what the rule is told when the member has answered for a shard.
func (r request) answer(number int, waits []uint64) shard.Answer {
	return shard.Answer{Shard: number, From: r.of, Asked: r.rounds[number], Waits: waits}
}

// ask begins to ask a member for shards.
func (s *Shards) ask(m *protocol.NodeMeta, shards []int) request {
	s.mu.Lock()
	defer s.mu.Unlock()
	asked := request{ruled(m), make(map[int]shard.Round, len(shards))}
	for _, number := range shards {
		asked.rounds[number] = s.rule.Round(number)
	}
	return asked
}

// told takes the answer of a member, and what was copied from there; nil: nothing.
func (s *Shards) told(a shard.Answer, f *shardFetch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f != nil && s.rule.Round(a.Shard) == a.Asked && !s.Filled(a.Shard) {
		c := s.from[a.Shard]
		if c == nil {
			c = new(filling)
			s.from[a.Shard] = c
		}
		if c.round != a.Asked {
			c.round, c.heard = a.Asked, nil
		}
		c.heard = append(slices.DeleteFunc(c.heard, func(o *shardFetch) bool { return o.source == f.source }), f)
	}
	s.rule.Told(a)
	s.reportLocked()
}

// reportLocked says that nothing is missing any more, when something was.
func (s *Shards) reportLocked() {
	if s.filled.shards > 0 && s.rule.Behind() == 0 {
		received := s.traffic.received.Load()
		s.Hooks.Filled(s.filled.shards, received-s.filled.bytes)
		s.filled = filled{bytes: received}
	}
}

// adoptLocked is called when this node has heard all of a shard, before it serves it.
func (s *Shards) adoptLocked(shard int) {
	var heard []*shardFetch
	if f := s.from[shard]; f != nil && f.round == s.rule.Round(shard) {
		heard = f.heard
	}
	s.adoptShard(shard, heard)
	delete(s.from, shard)
	if !s.Filled(shard) { // else there is no other member
		s.filled.shards++
	}
}
