package ring

import (
	"fmt"
	"slices"
)

// A State is the lifecycle stage of a member.
type State uint8

// Member states, in lifecycle order. A returning member goes from Active back to Joining.
const (
	// Joining members receive writes but do not serve reads yet.
	Joining State = iota + 1
	// Active members own their share of the shards.
	Active
	// Leaving members are handing off their shards before they shut down.
	Leaving
)

// stateNames holds the names of the states, starting with Joining.
var stateNames = [...]string{"joining", "active", "leaving"}

// String returns "joining", "active" or "leaving".
func (s State) String() string {
	if s >= Joining && s <= Leaving {
		return stateNames[s-Joining]
	}
	return fmt.Sprintf("MemberState(%d)", uint8(s))
}

// ParseState is the inverse of State.String. The error for an unknown name
// lists the valid names.
func ParseState(name string) (State, error) {
	if i := slices.Index(stateNames[:], name); i >= 0 {
		return Joining + State(i), nil
	}
	return 0, fmt.Errorf("peercache: unknown member state %q; valid states are %q", name, stateNames)
}

// A Member describes one process in the cluster.
type Member struct {
	Name   string // Config.Name; not unique
	Addr   string // Config.Advertise: host:port
	Zone   string // Config.Zone
	Weight int    // Config.Weight
	State  State  // state published by the member
	// Incarnation uniquely identifies one run of the process and is generated
	// at Start. If two members started at least 8 ms apart, the later member
	// has the greater incarnation.
	Incarnation uint64

	// Token is the placement token, which determines the shards that the member
	// owns. A member that has restored the data of an earlier process uses that
	// process's incarnation as its token. If Token is 0, the member's own
	// Incarnation is used.
	Token uint64
}

// String returns the member's name and address.
func (m Member) String() string { return m.Name + " (" + m.Addr + ")" }

// Same reports whether m and o are the same process, even if their other
// metadata differs.
func (m Member) Same(o Member) bool { return m.Incarnation == o.Incarnation }

// Contains reports whether members includes a member with the given
// incarnation.
func Contains(members []Member, incarnation uint64) bool {
	return slices.ContainsFunc(members, func(m Member) bool { return m.Incarnation == incarnation })
}
