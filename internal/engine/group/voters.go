package group

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// wantedVoters returns the number of voters for a group with the given number
// of members.
func wantedVoters(members int) int {
	switch {
	case members >= 7:
		return 5
	case members >= 3:
		return 3
	default:
		return 1 // With two voters, the failure of either would lose the quorum.
	}
}

// candidates returns the members that are eligible to vote. It excludes members
// that are leaving, are unresponsive or have never been synced. A joining
// member is eligible as soon as it is synced, although it becomes active only
// when all members are synced. This keeps the set of voters from shrinking in
// the meantime.
func (l *Tracker) candidates(g *protocol.Group, now time.Duration) (candidates []protocol.GroupMember) {
	for _, m := range g.Current().Members {
		r := l.records[m.Incarnation]
		syncedJoiner := m.State == ring.Joining && (r == nil || r.synced != 0 && r.member.State != ring.Leaving)
		if (m.State == ring.Active || syncedJoiner) && l.alive(m.Incarnation, SilenceTimeout, now) {
			candidates = append(candidates, m)
		}
	}
	return candidates
}

// Voters returns the desired voters, given the leader and the current voters.
// Its first priority is to spread the voters over distinct zones. After that it
// prefers the leader, then current voters, and then older members. Keeping the
// leader matters because a new leader must wait for the leases of its
// predecessor to expire.
func (l *Tracker) Voters(g *protocol.Group, leader uint64, voters []uint64, now time.Duration) []uint64 {
	candidates := l.candidates(g, now)
	zones := make(map[string]int)
	var chosen []uint64
	for range min(wantedVoters(len(candidates)), len(candidates)) {
		best := slices.MinFunc(candidates, func(a, b protocol.GroupMember) int {
			return cmp.Or(
				cmp.Compare(zones[a.Zone], zones[b.Zone]),
				-compareBool(a.Incarnation == leader, b.Incarnation == leader),
				-compareBool(slices.Contains(voters, a.Incarnation), slices.Contains(voters, b.Incarnation)),
				cmp.Compare(a.Incarnation, b.Incarnation),
			)
		})
		if best.Zone != "" { // A member without a zone counts as a zone of its own.
			zones[best.Zone]++
		}
		chosen = append(chosen, best.Incarnation)
		candidates = slices.DeleteFunc(candidates, func(m protocol.GroupMember) bool {
			return m.Incarnation == best.Incarnation
		})
	}
	slices.Sort(chosen)
	return chosen
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	default:
		return -1
	}
}
