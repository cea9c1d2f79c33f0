package protocol

import (
	"github.com/peercache/peercache/internal/model/wire"
)

// A Group is what members with linearizable caches agree on: who they are, in epochs.
type Group struct {
	Generation       uint64 // says which group it is
	Serial           uint64 // counts what was agreed on in it; 0: nothing
	FirstLeasedEpoch uint64 // the epoch from which on there are leases; 0: there are none yet
	Truncated        bool   // an epoch is missing, as there were too many, of which members may have what others lack

	// Epochs are the present one, last, and those before it that still matter.
	Epochs []Epoch
}

// Present returns the present epoch.
func (g *Group) Current() *Epoch { return &g.Epochs[len(g.Epochs)-1] }

// Find returns a member of the epoch, or nil.
func (e *Epoch) Find(incarnation uint64) *GroupMember {
	for i := range e.Members {
		if e.Members[i].Incarnation == incarnation {
			return &e.Members[i]
		}
	}
	return nil
}

// An Epoch is a list of members that the group agreed on. Another list is another epoch.
type Epoch struct {
	Number  uint64
	Closed  bool          // no member goes by it any more. Its owners may have what others still lack
	Members []GroupMember // by incarnation
}

// A GroupMember is a member as the group knows it, whatever it says of itself now.
type GroupMember struct {
	NodeMeta
	Since uint64 // the epoch in which it came. One that was left out and came again has another
}

const (
	MaxEpochs       = 16
	maxGroupMembers = 1 << 12
	maxVoters       = 1 << 8
)

// Append appends the group.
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

// readAnnouncement reads what append wrote of an announcement.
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

// ReadGroup reads a group. checkAddr says what keeps an address from being dialed.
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
				r.Fail("members are not in order")
			}
			e.Members = append(e.Members, m)
		}
		if len(g.Epochs) > 0 && g.Epochs[len(g.Epochs)-1].Number >= e.Number {
			r.Fail("epochs are not in order")
		}
		g.Epochs = append(g.Epochs, e)
	}
	if len(g.Epochs) == 0 {
		r.Fail("a group without an epoch")
	}
	return g, r.End()
}

// A Renewal is the body of OpLease: what a member tells the one that leads, three times in the time of a
// lease.
type LeaseRequest struct {
	Generation uint64 // the group that it knows; 0: none
	Serial     uint64 // what it knows of that
	Epoch      uint64 // goes by no earlier one
	Synced     uint64 // the epoch in which it had all that it holds; 0: it never had
	Stopped    bool   // it goes by no epoch any more, and wants no lease

	Member *NodeMeta // nil: the asker wants to know the group, and is no part of it
}

// Append appends the body.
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

// ReadLeaseRenewal reads it.
func ReadLeaseRequest(body []byte, checkAddr func(string) error) (q LeaseRequest, err error) {
	r := wire.NewReader(body)
	q = LeaseRequest{Generation: r.Uint64(), Serial: r.Uvarint(), Epoch: r.Uvarint(), Synced: r.Uvarint(), Stopped: r.Bool()}
	if r.Bool() {
		a := readNodeMeta(&r, checkAddr)
		q.Member = &a
	}
	return q, r.End()
}

// A Lease is the reply to an OpLease.
type LeaseResponse struct {
	Generation   uint64 // the group that the receiver is in; 0: none, or it holds nothing of that and knows no leader
	HasLease     bool   // the receiver has a lease: that group had a majority within the last second
	Participates bool   // the receiver takes part in groups
	ViewDigest   uint64 // the digest of the members that it sees
	Leader       uint64 // the member that leads, as far as it knows; 0: none
	Term         uint64 // in which that was elected
	Granted      bool   // the asker has a lease
	Released     bool   // the asker, which is leaving, is needed no more

	Voters []uint64
	Group  []byte // as Group.Append wrote it; empty: the asker knows it
}

// Append appends the reply.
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

// ReadLease reads it. Group is a part of the body.
func ReadLeaseResponse(body []byte) (a LeaseResponse, err error) {
	r := wire.NewReader(body)
	a = LeaseResponse{Generation: r.Uint64(), HasLease: r.Bool(), Participates: r.Bool(), ViewDigest: r.Uint64(), Leader: r.Uint64(), Term: r.Uvarint(), Granted: r.Bool(), Released: r.Bool()}
	for range r.Count(maxVoters, 8) {
		a.Voters = append(a.Voters, r.Uint64())
	}
	a.Group = r.Rest()
	return a, r.End()
}

// EncodeAgree is the body of OpAgree: a message of a group's log.
func EncodeRaft(generation uint64, message []byte) []byte {
	return append(wire.AppendUint64(make([]byte, 0, 8+len(message)), generation), message...)
}

// ReadAgree reads it. The message is a part of the body.
func ReadRaft(body []byte) (generation uint64, message []byte, err error) {
	r := wire.NewReader(body)
	generation, message = r.Uint64(), r.Rest()
	return generation, message, r.End()
}
