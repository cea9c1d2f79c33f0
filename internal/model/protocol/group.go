package protocol

import (
	"github.com/peercache/peercache/internal/model/wire"
)

// A Group is the Raft-replicated state shared by the members that have
// linearizable caches. It records the membership as a sequence of epochs.
type Group struct {
	Generation       uint64 // unique ID of the group
	Serial           uint64 // number of state changes committed so far
	FirstLeasedEpoch uint64 // first epoch with leases, or 0 if none has been granted yet
	// Truncated is set if an old epoch had to be dropped to stay within
	// MaxEpochs while it was still needed. The members of the dropped epoch may
	// have data that the current owners lack.
	Truncated bool

	// Epochs lists the earlier epochs that are still needed, followed by the
	// current epoch.
	Epochs []Epoch
}

// Current returns the current epoch.
func (g *Group) Current() *Epoch { return &g.Epochs[len(g.Epochs)-1] }

// Find returns the epoch's member with the given incarnation, or nil if there
// is none.
func (e *Epoch) Find(incarnation uint64) *GroupMember {
	for i := range e.Members {
		if e.Members[i].Incarnation == incarnation {
			return &e.Members[i]
		}
	}
	return nil
}

// An Epoch is a member list that the group has committed. Every membership
// change starts a new epoch.
type Epoch struct {
	Number uint64
	// Closed is set once no member operates in this epoch any longer. The
	// epoch's owners may still have data that the current owners lack.
	Closed  bool
	Members []GroupMember // sorted by incarnation
}

// A GroupMember is a member as recorded in an epoch. Its metadata may differ
// from the metadata that the member currently gossips.
type GroupMember struct {
	NodeMeta
	// Since is the epoch in which the member joined. It changes if the member
	// is removed and joins again.
	Since uint64
}

const (
	// MaxEpochs is the maximum number of epochs in a Group.
	MaxEpochs       = 16
	maxGroupMembers = 1 << 12
	maxVoters       = 1 << 8
)

// Append appends the wire encoding of g.
func (g *Group) Append(b []byte) []byte {
	b = wire.AppendUint64(b, g.Generation)
	b = wire.AppendUvarint(b, g.Serial)
	b = wire.AppendBool(wire.AppendUvarint(b, g.FirstLeasedEpoch), g.Truncated)
	b = wire.AppendUvarint(b, uint64(len(g.Epochs)))
	for _, e := range g.Epochs {
		b = wire.AppendBool(wire.AppendUvarint(b, e.Number), e.Closed)
		b = wire.AppendUvarint(b, uint64(len(e.Members)))
		for i := range e.Members {
			b = e.Members[i].append(b)
		}
	}
	return b
}

func (m *GroupMember) append(b []byte) []byte {
	b = wire.AppendUint64(b, m.Incarnation)
	b = wire.AppendBytes(b, m.Encode())
	return wire.AppendUvarint(b, m.Since)
}

// readNodeMeta decodes an incarnation followed by the member's metadata.
func readNodeMeta(r *wire.Reader, checkAddr func(string) error) NodeMeta {
	incarnation, encoded := r.Uint64(), r.Bytes(MaxNodeMetaBytes)
	if r.Err() != nil {
		return NodeMeta{}
	}
	a, err := DecodeNodeMeta(incarnation, encoded, checkAddr)
	if err != nil {
		r.Fail(err.Error())
	}
	return a
}

// ReadGroup decodes a group encoded by Group.Append. checkAddr returns an error
// for an address that cannot be dialed.
func ReadGroup(body []byte, checkAddr func(string) error) (*Group, error) {
	r := wire.NewReader(body)
	g := &Group{Generation: r.Uint64(), Serial: r.Uvarint(), FirstLeasedEpoch: r.Uvarint(), Truncated: r.Bool()}
	for range r.Count(MaxEpochs, 3) {
		e := Epoch{Number: r.Uvarint(), Closed: r.Bool()}
		for range r.Count(maxGroupMembers, 10) {
			m := GroupMember{NodeMeta: readNodeMeta(&r, checkAddr), Since: r.Uvarint()}
			if r.Err() != nil {
				return nil, r.Err()
			}
			if len(e.Members) > 0 && e.Members[len(e.Members)-1].Incarnation >= m.Incarnation {
				r.Fail("group members are not sorted")
			}
			e.Members = append(e.Members, m)
		}
		if len(g.Epochs) > 0 && g.Epochs[len(g.Epochs)-1].Number >= e.Number {
			r.Fail("epochs are not sorted")
		}
		g.Epochs = append(g.Epochs, e)
	}
	if len(g.Epochs) == 0 {
		r.Fail("group has no epochs")
	}
	return g, r.End()
}

// A LeaseRequest is the body of an OpLease. Each member sends one to the Raft
// leader three times per lease period.
type LeaseRequest struct {
	Generation uint64 // requester's group, or 0 if it has none
	Serial     uint64 // Group.Serial of the latest state known to the requester
	Epoch      uint64 // oldest epoch that the requester may still operate in
	Synced     uint64 // last epoch in which the requester was fully synced, or 0
	// Stopped is set if the requester no longer operates in any epoch and does
	// not need a lease.
	Stopped bool

	// Member is the requester's metadata. It is nil if the requester is not a
	// member and only queries the group's state.
	Member *NodeMeta
}

// Append appends the body of an OpLease.
func (q *LeaseRequest) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.Generation)
	for _, n := range []uint64{q.Serial, q.Epoch, q.Synced} {
		b = wire.AppendUvarint(b, n)
	}
	b = wire.AppendBool(b, q.Stopped)
	b = wire.AppendBool(b, q.Member != nil)
	if q.Member != nil {
		b = wire.AppendUint64(b, q.Member.Incarnation)
		b = wire.AppendBytes(b, q.Member.Encode())
	}
	return b
}

// ReadLeaseRequest decodes the body of an OpLease. checkAddr returns an error
// for an address that cannot be dialed.
func ReadLeaseRequest(body []byte, checkAddr func(string) error) (q LeaseRequest, err error) {
	r := wire.NewReader(body)
	q = LeaseRequest{
		Generation: r.Uint64(),
		Serial:     r.Uvarint(),
		Epoch:      r.Uvarint(),
		Synced:     r.Uvarint(),
		Stopped:    r.Bool(),
	}
	if r.Bool() {
		a := readNodeMeta(&r, checkAddr)
		q.Member = &a
	}
	return q, r.End()
}

// A LeaseResponse is the reply to an OpLease.
type LeaseResponse struct {
	// Generation identifies the responder's group. It is 0 if the responder is
	// in no group, or if it has neither the group's state nor a known leader.
	Generation uint64
	// HasLease is set if the responder holds a lease, which proves that the
	// responder's group had a quorum within the last second.
	HasLease     bool
	Participates bool   // whether the responder takes part in Raft groups
	ViewDigest   uint64 // digest of the responder's view
	Leader       uint64 // incarnation of the leader, or 0 if it is unknown
	Term         uint64 // Raft term in which Leader was elected
	Granted      bool   // whether the requester was granted a lease
	Released     bool   // whether a leaving requester is no longer needed

	Voters []uint64
	// Group is the group's state, encoded by Group.Append. It is empty if the
	// requester is up to date.
	Group []byte
}

// Append appends the reply to an OpLease.
func (a *LeaseResponse) Append(b []byte) []byte {
	b = wire.AppendUint64(b, a.Generation)
	b = wire.AppendBool(b, a.HasLease)
	b = wire.AppendBool(b, a.Participates)
	b = wire.AppendUint64(b, a.ViewDigest)
	b = wire.AppendUvarint(wire.AppendUint64(b, a.Leader), a.Term)
	b = wire.AppendBool(b, a.Granted)
	b = wire.AppendBool(b, a.Released)
	b = wire.AppendUvarint(b, uint64(len(a.Voters)))
	for _, id := range a.Voters {
		b = wire.AppendUint64(b, id)
	}
	return append(b, a.Group...)
}

// ReadLeaseResponse decodes the reply to an OpLease. The Group field aliases
// body.
func ReadLeaseResponse(body []byte) (a LeaseResponse, err error) {
	r := wire.NewReader(body)
	a = LeaseResponse{
		Generation:   r.Uint64(),
		HasLease:     r.Bool(),
		Participates: r.Bool(),
		ViewDigest:   r.Uint64(),
		Leader:       r.Uint64(),
		Term:         r.Uvarint(),
		Granted:      r.Bool(),
		Released:     r.Bool(),
	}
	for range r.Count(maxVoters, 8) {
		a.Voters = append(a.Voters, r.Uint64())
	}
	a.Group = r.Rest()
	return a, r.End()
}

// EncodeRaft returns the body of an OpRaft, which carries a Raft message for
// the group with the given generation.
func EncodeRaft(generation uint64, message []byte) []byte {
	return append(wire.AppendUint64(make([]byte, 0, 8+len(message)), generation), message...)
}

// ReadRaft decodes the body of an OpRaft. The returned message aliases body.
func ReadRaft(body []byte) (generation uint64, message []byte, err error) {
	r := wire.NewReader(body)
	generation, message = r.Uint64(), r.Rest()
	return generation, message, r.End()
}
