package group

import (
	"slices"
	"time"
)

// Stats is what this member knows of the group.
type Stats struct {
	Generation, Epoch uint64
	Leader            uint64 // 0: none is known
	Voters            []uint64
	Members           []uint64
	LeaseLeft         time.Duration // 0: this member has no lease
}

// Stats returns it.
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
