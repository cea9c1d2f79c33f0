package peercache

import (
	"context"
	"fmt"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/report"
)

// A key is hashed, together with the name of its cache, to one of 4,096 shards. A
// routing table maps each shard to its owners: a primary and its replicas.
//
// The table is computed by weighted rendezvous hashing, a form of consistent
// hashing. Every member gets a score for every shard, and the members with the
// best scores own the shard, in different zones if possible. When a member joins or
// leaves, little more than its own shards move. A final step bounds the load of
// each member. See package internal/model/ring for the details and the papers.
//
// The table depends only on the list of members, so nodes that see the same members
// compute the same table without coordination. A view consists of the members, the
// current table and, during a resize, the target table.

// A MemberState says what part a member has in the cluster.
type MemberState uint8

// The states of a member, in the order in which it goes through them.
const (
	// MemberJoining: it is listed and gets writes, and is not read from yet.
	MemberJoining = MemberState(ring.Joining)
	// MemberActive: it owns its share of the shards.
	MemberActive = MemberState(ring.Active)
	// MemberLeaving: it hands its shards over and will be gone.
	MemberLeaving = MemberState(ring.Leaving)
)

// String returns "joining", "active" or "leaving".
func (s MemberState) String() string { return ring.State(s).String() }

// MarshalText returns the text of String, for JSON.
func (s MemberState) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText undoes MarshalText.
func (s *MemberState) UnmarshalText(text []byte) error {
	state, err := ring.ParseState(string(text))
	*s = MemberState(state)
	return err
}

// A Member is one process of the cluster, as one node sees it.
type Member struct {
	Name        string      // Config.Name; not unique
	Addr        string      // Config.Advertise: host:port
	Zone        string      // Config.Zone
	Weight      int         // Config.Weight
	State       MemberState // as it says itself
	Incarnation uint64      `json:",string"` // unique, drawn at Start; the greater of two is the later start, if they are 8 ms apart
}

// String returns the member's name and address.
func (m Member) String() string { return m.Name + " (" + m.Addr + ")" }

// newMember returns a member as callers see it.
func newMember(m ring.Member) Member {
	return Member{Name: m.Name, Addr: m.Addr, Zone: m.Zone, Weight: m.Weight, State: MemberState(m.State), Incarnation: m.Incarnation}
}

func newMembers(members []ring.Member) []Member {
	list := make([]Member, len(members))
	for i, m := range members {
		list[i] = newMember(m)
	}
	return list
}

// Self returns this node as a member. A client's State stays MemberJoining:
// it never is one.
func (n *Node) Self() Member { return newMember(n.local.Self()) }

// Members returns the members of the cluster as this node sees them, itself
// included unless it is a client, oldest first. The slice
// is the caller's.
func (n *Node) Members() []Member {
	v := n.local.View.Load()
	members := make([]Member, len(v.Members))
	for i, m := range v.Members {
		members[i] = newMember(m.Member)
	}
	return members
}

// Owners returns the members that hold a key of the named cache now, the
// primary first. It is empty only while this node knows of no active member.
func (n *Node) Owners(cache, key string) []Member {
	return newMembers(n.local.View.Load().Owners(ring.ShardOf(ring.Keyspace(cache), key)))
}

// Holders asks the members that hold a key of the named cache, or are about to, what they have of
// it: which version, for how long, how large. It gives each of them 100 ms.
func (n *Node) InspectKey(ctx context.Context, cache, key string) []report.Holder {
	return n.survey.InspectKey(ctx, cache, key)
}

// Report asks all members what they say of themselves, and says what is wrong with the cluster. It
// gives each of them 100 ms: who does not answer by then is in the report as absent. It is cheap
// enough to be called every second. Package status makes a page of it.
func (n *Node) Report(ctx context.Context, o report.Options) *report.Cluster {
	return n.survey.Report(ctx, o.Keys)
}

// refresh makes a new view if the members changed and swaps it in. It runs in
// Start before the loop exists, then only in the loop.
func (n *Node) refresh() {
	before := n.local.View.Load()
	after := cluster.Next(n.membership.LiveMembers(), before, n.local.Clock.Now(), n.local.Timeouts.Grace)
	if after == before {
		return
	}
	n.follow(before, after)
	if len(after.Lost(before)) > 0 {
		n.membership.MembersLost()
	}
	n.peers.ViewChanged(before, after)
	n.peers.Inbound.ViewChanged(before, after)
	n.survey.RecordViewChange(before, after)
	n.tellView(before, after)
	n.local.View.Notify()
	if before != nil && n.local.Skew.Forget(func(incarnation uint64) bool { return before.Left(after, incarnation) }) {
		n.membership.ClockChanged()
	}
	n.local.Log.Debug("view changed", "members", len(after.Members), "digest", fmt.Sprintf("%016x", after.Digest))
}

// follow swaps a new view in, and has what this node owns by it filled.
func (n *Node) follow(before, after *cluster.View) {
	lost := n.shards.ApplyView(before, after)
	n.local.View.Swap(after)
	after.AdoptedBy(n.local.Incarnation, n.local.Clock.Now)
	if lost {
		n.forgetNear() // writes to what this node owns no more are not told to it
	}
}
