package repair

import (
	"maps"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A starved member rejoins after each of its stalls, and thus keeps becoming a source of all
// shards. If read repairs waited for it, it would delay even the keys that it has never
// owned. Read repairs can skip a starved member: it removes a silent peer only if it hears
// from a majority, so it does not acknowledge writes alone. A member that returns from a
// partition does have such writes, and must not be mistaken for a starved member.

// maxStall is the longest time between two rejoins of a starved member.
const maxStall = 10 * time.Second

// A rejoinRecord describes a member that is in the view, or was within maxStall.
type rejoinRecord struct {
	count       uint32        // the member's rejoin count
	seenAt      time.Duration // when the member was last known to be in the view
	recentUntil time.Duration // maxStall after the count last rose
}

// recordRejoinsLocked notes the members whose rejoin counts have risen in a new view.
func (s *Shards) recordRejoinsLocked(before, after *cluster.View) {
	now := s.local.Clock.Elapsed()
	for _, m := range before.Members {
		s.rejoins[m.Incarnation] = rejoinRecord{m.Rejoins, now, s.rejoins[m.Incarnation].recentUntil}
	}
	maps.DeleteFunc(s.rejoins, func(_ uint64, r rejoinRecord) bool { return now-r.seenAt > maxStall })
	for _, m := range after.Members {
		if r, known := s.rejoins[m.Incarnation]; known && m.Rejoins > r.count {
			r.recentUntil = now + maxStall
			s.rejoins[m.Incarnation] = r
		}
	}
}

// isStarved reports whether m has rejoined within maxStall, and announces that it is still
// short of CPU time.
func (s *Shards) isStarved(m ring.Member) bool {
	s.mu.Lock()
	hasJustPaused := s.local.Clock.Elapsed() < s.rejoins[m.Incarnation].recentUntil
	s.mu.Unlock()
	return hasJustPaused && s.node.IsLagging(m.Incarnation)
}

// AwaitsOnlyStarvedMembers reports whether a shard is syncing only because starved members
// have rejoined, so that a miss in the local store is valid.
func (s *Shards) AwaitsOnlyStarvedMembers(shard int) bool {
	isOther := func(m ring.Member) bool { return !s.isStarved(m) }
	return !s.needsAllSources(shard) && !slices.ContainsFunc(s.sources(shard), isOther)
}
