package repair

import (
	"context"

	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/task"
)

// runClearGC garbage-collects the clear watermarks of abandoned caches until ctx ends.
func (s *Shards) runClearGC(ctx context.Context) {
	for {
		if task.Sleep(ctx, store.ClearRetention); ctx.Err() != nil {
			return
		}
		s.forgetClears(false)
	}
}

// ForgetExcessClears drops the oldest clear watermarks if too many caches have
// been abandoned. It is called after a Clear.
func (s *Shards) ForgetExcessClears() { s.forgetClears(true) }

// forgetClears raises the clear horizon of this node's shards, if the store asks
// for it. The other owners adopt the horizon with their next repair.
//
// A syncing shard is left for later. Its GC watermark would otherwise claim that
// the entries which it has yet to receive have been deleted.
func (s *Shards) forgetClears(urgentOnly bool) {
	horizon := s.store.NextClearHorizon(urgentOnly)
	if horizon.IsZero() {
		return
	}
	for shard := range ring.Shards {
		s.mu.Lock()
		_, orphaned := s.left[shard]
		switch {
		case !s.holds(shard):
			if !orphaned {
				s.store.DropClears(shard)
			}
		case s.Filled(shard) && s.store.RaiseClearHorizon(shard, horizon):
			// Advance the version vector, so that a member that has missed a Clear
			// runs a repair. That drops its entries below the horizon that no other
			// owner holds.
			s.store.Vectors.Number(shard)
		}
		s.mu.Unlock()
	}
	s.store.Spaces.Sweep()
}
