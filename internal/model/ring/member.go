package ring

import (
	"fmt"
	"slices"
)

// A State says what part a member has in the cluster.
type State uint8

// The states of a member, in the order in which it goes through them.
const (
	// Joining: it is listed and gets writes, and is not read from yet.
	Joining State = iota + 1
	// Active: it owns its share of the shards.
	Active
	// Leaving: it hands its shards over and will be gone.
	Leaving
)

// stateNames are those of the states from Joining on.
var stateNames = [...]string{"joining", "active", "leaving"}

// String returns "joining", "active" or "leaving".
func (s State) String() string {
	if s >= Joining && s <= Leaving {
		return stateNames[s-Joining]
	}
	return fmt.Sprintf("MemberState(%d)", uint8(s))
}

// StateOf undoes String. The error says what there is to choose from.
func ParseState(name string) (State, error) {
	if i := slices.Index(stateNames[:], name); i >= 0 {
		return Joining + State(i), nil
	}
	return 0, fmt.Errorf("peercache: %q is no state of a member: these are %q", name, stateNames)
}

// A Member is one process of the cluster, as one node sees it.
type Member struct {
	Name        string // Config.Name; not unique
	Addr        string // Config.Advertise: host:port
	Zone        string // Config.Zone
	Weight      int    // Config.Weight
	State       State  // as it says itself
	Incarnation uint64 // unique, drawn at Start; the greater of two is the later start, if they are 8 ms apart

	// Seat is the incarnation by which shards are drawn for it: that of a process before it, whose data it has. 0: its own.
	Token uint64
}

// String returns the member's name and address.
func (m Member) String() string { return m.Name + " (" + m.Addr + ")" }

// Same reports whether m is the process that o is, whatever was announced of it meanwhile.
func (m Member) Same(o Member) bool { return m.Incarnation == o.Incarnation }

// Contains reports whether a member of some incarnation is in a list.
func Contains(members []Member, incarnation uint64) bool {
	return slices.ContainsFunc(members, func(m Member) bool { return m.Incarnation == incarnation })
}
