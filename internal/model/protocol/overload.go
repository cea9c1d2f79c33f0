package protocol

// An Overload tells whether a member's process is short of CPU time, and whether the
// member has given up its shards. The values are part of the wire format.
type Overload uint8

const (
	// NotOverloaded means that the member's goroutines are scheduled in time.
	NotOverloaded Overload = iota
	// Lagging means that the member loses part of its time to scheduler lag, but not
	// enough or not for long enough to start a handoff.
	Lagging
	// HandingOff means that the member serves its shards until the other members have
	// copied them.
	HandingOff
	// SteppedAside means that the member has given up its shards.
	SteppedAside
	// NoSpareMembers means that the member is overloaded, but keeps its shards because
	// too few other members are healthy.
	NoSpareMembers
	// NoSpareMemory means that the member is overloaded, but keeps its shards because
	// the other members would have to evict written values.
	NoSpareMemory
	// OnlyCopy means that the member is overloaded, but keeps its shards because written
	// values have only one copy, or would be left with one.
	OnlyCopy
)

// MemberLoad is the part of a member's metadata that decides whether an overloaded
// member may step aside. It changes often and does not affect routing, so it is always
// zero in a view.
type MemberLoad struct {
	Overload Overload
	// MaxShards is the number of shards that the member could own without evicting
	// written values, or 0 if it could own all shards.
	MaxShards int
	// HasWrittenValues is set if the member stores values that no loader can recreate,
	// and the cluster has at most three active members.
	HasWrittenValues bool
}
