package repair

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A process that was stopped goes on with the table that it had. The other members may have taken
// it out of theirs, and have written to the members that stood in for it; and nothing on its side
// tells so. What follows is how it finds back.

// Stale marks all shards that this node owns as perhaps outdated, and returns
// the number of the pause.
func (s *Shards) MarkStale() (pause uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pause.stage.Store(stageRejoining) // first: a caller that finds a shard stale is to wait
	s.pause.count++
	s.local.Rejoins.Add(1)
	s.machine.Resumed()
	return s.pause.count
}

// CalledDead has all shards compared with their other holders, which may have gone on without this node.
func (s *Shards) DeclaredDead() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.machine.DeclaredDead()
	s.wakeUp()
}

// Reunited waits while the others are asked for after a pause.
func (s *Shards) WaitRejoined(ctx context.Context) {
	for s.IsRejoining() {
		rejoined := s.pause.rejoined.Next()
		if !s.IsRejoining() {
			return
		}
		select {
		case <-rejoined: // perhaps of an earlier pause
		case <-ctx.Done():
			return
		case <-s.local.Ctx.Done():
			return
		}
	}
}

// IsAway reports whether this node was paused and has not heard the others since: they
// may see other owners than it does.
func (s *Shards) IsRejoining() bool { return s.pause.stage.Load() == stageRejoining }

// Reunite waits after a pause until this node and all others see the same owners: until then what
// is written goes to others, which may be members that this node has not heard of. It does not
// notice by itself that it was taken out of the tables, for its own has not changed. before are
// the members at the end of the pause. Reunite returns when no key waits for all members any more.
func (s *Shards) Rejoin(ctx context.Context, pause uint64, before []uint64) {
	ctx, cancel := context.WithTimeout(ctx, s.local.Timeouts.Rejoin)
	defer cancel()
	if s.awaitAgreement(ctx) {
		// The member that comes first may know nothing of a key. The owner that does comes
		// moments later, unless it died meanwhile.
		ctx, cancel := context.WithTimeout(ctx, s.local.Timeouts.RejoinExtra)
		defer cancel()
		s.local.View.Await(ctx, func(v *cluster.View) bool {
			return !slices.ContainsFunc(before, func(incarnation uint64) bool {
				_, back := v.Find(incarnation)
				return !back
			})
		})
	}
	s.setStage(pause, stageRejoined)
	s.pause.rejoined.Fire()
	s.wakeUp()
	<-ctx.Done() // a member that does not answer is not waited for any longer
	s.setStage(pause, stageNormal)
}

// setStage sets the stage after a pause, unless there was another one, which is waited for by itself.
func (s *Shards) setStage(pause uint64, stage int32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pause.count == pause {
		s.pause.stage.Store(stage)
	}
}

// agree waits until all members that live see the table that this node sees. It returns false
// when ctx has ended, or when there is no other member.
func (s *Shards) awaitAgreement(ctx context.Context) bool {
	contacts, discovered := s.Hooks.Contacts(), make(chan struct{})
	if !s.local.Go(func(nodeCtx context.Context) {
		defer close(discovered)
		s.Hooks.Discover(nodeCtx)
	}) {
		return false
	}
	discovering := discovered
	for ctx.Err() == nil {
		changed := s.local.View.Changed()
		v := s.local.View.Load()
		others, agreed := s.checkAgreement(ctx, v, discovering == nil)
		if others && agreed && s.local.View.Load() == v {
			return true
		}
		if !others && discovering == nil && s.Hooks.Contacts() == contacts {
			return false
		}
		timer := time.NewTimer(clock.PauseInterval)
		select {
		case <-changed:
		case <-discovering:
			discovering = nil
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
	}
	return false
}

// agreed reports whether there are other members in a view, and whether all of them see its
// table. Those that are gone have no say once the seeds were searched for their successors.
//
//  1. This process is stopped, perhaps with another one. 2. All others are replaced, one by one. 3. It goes on, and has a
//     table of members that are gone, or know no more than it does.
//
// No member disagrees then, and the members that know better are still to be found.
func (s *Shards) checkAgreement(ctx context.Context, v *cluster.View, searched bool) (others, agreed bool) {
	ctx, cancel := context.WithTimeout(ctx, s.local.Timeouts.SilenceTimeout)
	defer cancel()
	var differ, alive atomic.Bool
	var wg sync.WaitGroup
	for _, m := range v.Members {
		if m.Incarnation == s.local.Incarnation {
			continue
		}
		wg.Go(func() {
			reply, err := s.peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpPing}, nil)
			if peer.IsGone(err) && searched {
				return
			}
			alive.Store(true)
			if err != nil || reply.Fields.Digest != v.Digest {
				differ.Store(true)
				cancel()
			}
		})
	}
	wg.Wait()
	return alive.Load(), !differ.Load()
}

// wasAway reports whether a shard is to be filled since this node was paused.
func (s *Shards) syncingAfterPause(shard int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pause.stage.Load() != stageNormal && s.machine.SyncingAfterPause(shard)
}
