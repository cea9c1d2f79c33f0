package group

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// wantedVoters returns how many vote among so many members.
func wantedVoters(members int) int {
	switch {
	case members >= 7:
		return 5
	case members >= 3:
		return 3
	default:
		return 1 // two would have to live both
	}
}

// candidates lists the members that may vote: those that neither leave nor are silent, nor have yet to be
// filled for the first time. A joiner that only waits for others may: else the voters would shrink meanwhile.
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

// Voters returns the members that should vote, given the leader and the present voters. It prefers, in this order,
// distinct zones, the leader (a new one has to wait until the leases are over that this one granted), present voters, and
// members that started earlier.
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
		if best.Zone != "" { // a member that names none is in a zone of its own
			zones[best.Zone]++
		}
		chosen = append(chosen, best.Incarnation)
		candidates = slices.DeleteFunc(candidates, func(m protocol.GroupMember) bool { return m.Incarnation == best.Incarnation })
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
