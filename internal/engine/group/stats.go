package group

import (
	"slices"
	"time"
)

// Stats describes the group as seen by this member.
type Stats struct {
	Generation, Epoch uint64
	Leader            uint64 // ID of the leader, or 0 if unknown
	Voters            []uint64
	Members           []uint64
	LeaseLeft         time.Duration // remaining lease time, or 0 without a lease
}

// Stats returns a snapshot of this member's view of the group.
func (g *Group) Stats() Stats {
	g.mu.Lock()
	defer g.mu.Unlock()
	s := Stats{Generation: g.generation, Leader: g.leader, Voters: slices.Clone(g.voters)}
	if g.latest != nil {
		s.Epoch = g.latest.Current().Number
		for _, m := range g.latest.Current().Members {
			s.Members = append(s.Members, m.Incarnation)
		}
	}
	if l := g.lease.Load(); l != nil {
		s.LeaseLeft = max(0, l.Until-g.Clock.Elapsed())
	}
	return s
}
