package group

import (
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// Stats describes the group as seen by this member.
type Stats struct {
	Generation, Epoch uint64
	Settings                      // the group's settings, or this node's if it has no group
	Leader            ring.Member // zero if unknown
	Voters            []ring.Member
	GroupsLost        int64         // number of failed groups that this member has replaced with empty groups
	LeaseLeft         time.Duration // remaining lease time, or 0 without a lease
	// Missing lists the processes that keep a group without a quorum from
	// recovering, because they are neither reachable nor proven dead.
	Missing []ring.Member
}

// Stats returns a snapshot of this member's view of the group.
func (g *Group) Stats() Stats {
	g.mu.Lock()
	defer g.mu.Unlock()
	s := Stats{Settings: g.Settings, LeaseLeft: max(g.leaseLeft(), 0), GroupsLost: g.lostGroups.Load()}
	s.Leader, _ = g.find(g.leader)
	if g.latest != nil {
		s.Generation = g.latest.Generation
		s.Epoch = g.latest.Epoch
		s.Settings = g.latest.GroupSettings
		// A member counts as a voter from the end of the change that adds it.
		for _, v := range g.latest.Voters {
			if v.Role != protocol.Incoming {
				m, _ := g.find(v.Incarnation)
				s.Voters = append(s.Voters, m)
			}
		}
	}
	if missing, ok := errors.AsType[missingError](g.obstacle); ok && !g.hasQuorum() {
		s.Missing = missing
	}
	return s
}

// Obstacle explains why this member has no lease, or why a client finds no member
// that has one.
func (g *Group) Obstacle() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.broken != nil:
		return g.broken
	case g.hasQuorum() && len(g.latest.Members) < g.latest.MinMembers:
		return tooFewError{len(g.latest.Members), g.latest.MinMembers}
	case g.hasQuorum() && g.failingSince.Load() == 0:
		return fmt.Errorf("%s is waiting for a consensus lease from the leader (see Node.ConsensusStats)", g.Self())
	case !g.hasQuorum() && g.obstacle != nil:
		return g.obstacle
	case g.latest == nil:
		return errNotFormed
	default:
		return fmt.Errorf("%s cannot reach a majority of the voters (see Node.ConsensusStats)", g.Self())
	}
}
