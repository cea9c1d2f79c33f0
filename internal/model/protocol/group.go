package protocol

import (
	"math"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// A Group is the Raft-replicated state shared by the members that have
// linearizable caches. It records the membership as a sequence of epochs.
type Group struct {
	Generation uint64 // unique ID of the group's Raft log
	Serial     uint64 // number of state changes committed so far
	// Founded is when the group's data was created, in Unix seconds. It orders the
	// versions of successive groups, and nothing else.
	Founded uint32
	GroupSettings
	InUse bool // whether any linearizable cache has been written to

	// Voters lists every process that may have a vote, sorted by incarnation. A
	// change is committed here before Raft is reconfigured.
	Voters []Voter
	// Epochs lists the earlier epochs that are still needed, followed by the
	// current epoch.
	Epochs []Epoch
	// Former lists the members of epochs that were still needed but had to be
	// dropped to stay within MaxEpochs. They may have data that the current
	// owners lack.
	Former []ring.Member
	// Dead lists the processes in the fields above that have been proven dead or
	// declared dead by an operator.
	Dead []uint64
	// Expired lists the members of earlier epochs whose data the group has given up.
	Expired []Expiry
	// Extensions holds the fields that a newer build has added to the state.
	Extensions wire.Extensions
}

// An Expiry records that a member has had no lease for GroupSettings.DeadAfter. It does
// not prove that the member is dead.
type Expiry struct {
	Incarnation uint64
	Epoch       uint64 // the member's data from before this epoch is void
	Returned    bool   // whether the member has rejoined since, and may have newer data
}

// ExpiryOf returns the Expiry of a process, or the zero Expiry if it has none.
func (g *Group) ExpiryOf(id uint64) Expiry {
	for _, e := range g.Expired {
		if e.Incarnation == id {
			return e
		}
	}
	return Expiry{}
}

// HasGivenUp reports whether a process has expired and has not returned.
func (g *Group) HasGivenUp(id uint64) bool {
	e := g.ExpiryOf(id)
	return e.Epoch != 0 && !e.Returned
}

// GroupSettings are the settings that all members of a group must agree on.
type GroupSettings struct {
	MinMembers int           // number of members that the group needs to grant leases
	Lease      time.Duration // duration of a lease
	DeadAfter  time.Duration // time without a lease until a member expires; negative means never
}

// The limits of GroupSettings.
const (
	MaxGroupMembers = 1 << 12
	MinGroupLease   = 200 * time.Millisecond
	MaxGroupLease   = 30 * time.Second
)

// Max returns the larger value of each setting.
func (s GroupSettings) Max(o GroupSettings) GroupSettings {
	deadAfter := max(s.DeadAfter, o.DeadAfter)
	if s.DeadAfter < 0 || o.DeadAfter < 0 {
		deadAfter = -1
	}
	return GroupSettings{max(s.MinMembers, o.MinMembers), max(s.Lease, o.Lease), deadAfter}
}

func (s GroupSettings) append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUvarint(b, uint64(s.MinMembers)), uint64(s.Lease))
	return wire.AppendUvarint(b, uint64(s.DeadAfter))
}

func readGroupSettings(r *wire.Reader) GroupSettings {
	members, lease := r.Uvarint(), r.Uvarint()
	if members < 1 || members > MaxGroupMembers || lease < uint64(MinGroupLease) || lease > uint64(MaxGroupLease) {
		r.Fail("group settings out of range")
	}
	return GroupSettings{int(members), time.Duration(lease), time.Duration(r.Uvarint())}
}

// A Voter is a process that votes in Raft, or is gaining or losing its vote. Only
// its incarnation, name and address are encoded.
type Voter struct {
	ring.Member
	Role VoterRole
}

// A VoterRole is a voter's part in a change of the Raft configuration.
type VoterRole uint8

// The roles of a Voter.
const (
	Voting   VoterRole = iota // votes both before and after the change
	Incoming                  // votes after the change
	Outgoing                  // does not vote after the change
)

// Listed returns every process that the state mentions, newest record first. A
// process may appear more than once.
func (g *Group) Listed() (members []ring.Member) {
	for _, e := range slices.Backward(g.Epochs) {
		for _, m := range e.Members {
			members = append(members, m.Member)
		}
	}
	for _, v := range g.Voters {
		members = append(members, v.Member)
	}
	return append(members, g.Former...)
}

// Lists reports whether the state mentions the process with the given
// incarnation.
func (g *Group) Lists(id uint64) bool {
	return g.HasVoter(id) || ring.Contains(g.Former, id) ||
		slices.ContainsFunc(g.Epochs, func(e Epoch) bool { return e.Find(id) != nil })
}

// HasVoter reports whether the process with the given incarnation is among the
// Voters, in any role.
func (g *Group) HasVoter(id uint64) bool {
	return slices.ContainsFunc(g.Voters, func(v Voter) bool { return v.Incarnation == id })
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
	MaxEpochs = 16
	maxVoters = 1 << 8
)

// Append appends the wire encoding of g.
func (g *Group) Append(b []byte) []byte {
	b = wire.AppendUint64(b, g.Generation)
	b = wire.AppendUint32(wire.AppendUvarint(b, g.Serial), g.Founded)
	b = wire.AppendBool(g.GroupSettings.append(b), g.InUse)
	b = wire.AppendUvarint(b, uint64(len(g.Voters)))
	for _, v := range g.Voters {
		b = append(appendProcess(b, v.Member), byte(v.Role))
	}
	b = appendIncarnations(appendProcesses(b, g.Former), g.Dead)
	b = wire.AppendUvarint(b, uint64(len(g.Expired)))
	for _, e := range g.Expired {
		b = wire.AppendBool(wire.AppendUvarint(wire.AppendUint64(b, e.Incarnation), e.Epoch), e.Returned)
	}
	b = wire.AppendUvarint(b, uint64(len(g.Epochs)))
	for _, e := range g.Epochs {
		b = wire.AppendBool(wire.AppendUvarint(b, e.Number), e.Closed)
		b = wire.AppendUvarint(b, uint64(len(e.Members)))
		for i := range e.Members {
			b = e.Members[i].append(b)
		}
	}
	return wire.AppendExtensions(b, g.Extensions)
}

func (m *GroupMember) append(b []byte) []byte {
	b = wire.AppendUint64(b, m.Incarnation)
	b = wire.AppendBytes(b, m.Encode())
	return wire.AppendUvarint(b, m.Since)
}

// appendProcess appends the fields of m that are needed to call the process and
// to name it in messages.
func appendProcess(b []byte, m ring.Member) []byte {
	return wire.AppendString(wire.AppendString(wire.AppendUint64(b, m.Incarnation), m.Name), m.Addr)
}

const minProcessBytes = 10

func readProcess(r *wire.Reader, checkAddr func(string) error) ring.Member {
	m := ring.Member{Incarnation: r.Uint64(), Name: r.String(math.MaxUint8), Addr: r.String(MaxAddrBytes)}
	if r.Err() == nil && checkAddr(m.Addr) != nil {
		r.Fail("process has an invalid address")
	}
	return m
}

func appendProcesses(b []byte, members []ring.Member) []byte {
	b = wire.AppendUvarint(b, uint64(len(members)))
	for _, m := range members {
		b = appendProcess(b, m)
	}
	return b
}

func readProcesses(r *wire.Reader, checkAddr func(string) error) (members []ring.Member) {
	for range r.Count(maxMembers, minProcessBytes) {
		members = append(members, readProcess(r, checkAddr))
	}
	return members
}

// appendOptionalGroup appends g, which may be nil, as the last field of a
// message.
func appendOptionalGroup(b []byte, g *Group) []byte {
	if g == nil {
		return b
	}
	return g.Append(b)
}

// readOptionalGroup decodes the last field of a message, and returns the error of
// the whole message.
func readOptionalGroup(r *wire.Reader, checkAddr func(string) error) (*Group, error) {
	rest := r.Rest()
	if err := r.End(); err != nil || len(rest) == 0 {
		return nil, err
	}
	return ReadGroup(rest, checkAddr)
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
	g := &Group{
		Generation:    r.Uint64(),
		Serial:        r.Uvarint(),
		Founded:       r.Uint32(),
		GroupSettings: readGroupSettings(&r),
		InUse:         r.Bool(),
	}
	for i := range r.Count(maxVoters, minProcessBytes+1) {
		v := Voter{readProcess(&r, checkAddr), VoterRole(r.Byte())}
		if v.Role > Outgoing || i > 0 && g.Voters[i-1].Incarnation >= v.Incarnation {
			r.Fail("invalid voter")
		}
		g.Voters = append(g.Voters, v)
	}
	g.Former, g.Dead = readProcesses(&r, checkAddr), readIncarnations(&r)
	for range r.Count(maxMembers, 10) {
		g.Expired = append(g.Expired, Expiry{r.Uint64(), r.Uvarint(), r.Bool()})
	}
	for range r.Count(MaxEpochs, 3) {
		e := Epoch{Number: r.Uvarint(), Closed: r.Bool()}
		for range r.Count(MaxGroupMembers, 10) {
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
	g.Extensions = r.Extensions()
	if g.Generation == 0 || len(g.Epochs) == 0 || len(g.Voters) == 0 {
		r.Fail("group has no generation, epochs or voters")
	}
	return g, r.End()
}

// A LeaseRequest is the body of an OpLease. Each member sends one to the Raft
// leader three times per lease period.
type LeaseRequest struct {
	Generation uint64 // requester's group
	Serial     uint64 // Group.Serial of the latest state known to the requester
	Epoch      uint64 // oldest epoch that the requester may still operate in
	Synced     uint64 // last epoch in which the requester was fully synced, or 0
	// SyncAttempted is like Synced, but ignores unavailable shards.
	SyncAttempted uint64
	// Stopped is set if the requester no longer operates in any epoch and does
	// not need a lease.
	Stopped  bool
	InUse    bool          // whether the requester knows of a write to a linearizable cache
	Settings GroupSettings // requester's configuration

	// Member is the requester's metadata. It is nil if the requester is not a
	// member and only queries the group's state.
	Member *NodeMeta
}

// Append appends the body of an OpLease.
func (q *LeaseRequest) Append(b []byte) []byte {
	b = wire.AppendUint64(b, q.Generation)
	for _, n := range []uint64{q.Serial, q.Epoch, q.Synced, q.SyncAttempted} {
		b = wire.AppendUvarint(b, n)
	}
	b = wire.AppendBool(wire.AppendBool(b, q.Stopped), q.InUse)
	return appendOptionalNodeMeta(q.Settings.append(b), q.Member)
}

func appendOptionalNodeMeta(b []byte, m *NodeMeta) []byte {
	if b = wire.AppendBool(b, m != nil); m != nil {
		b = wire.AppendBytes(wire.AppendUint64(b, m.Incarnation), m.Encode())
	}
	return b
}

func readOptionalNodeMeta(r *wire.Reader, checkAddr func(string) error) *NodeMeta {
	if !r.Bool() {
		return nil
	}
	return new(readNodeMeta(r, checkAddr))
}

// ReadLeaseRequest decodes the body of an OpLease. checkAddr returns an error
// for an address that cannot be dialed.
func ReadLeaseRequest(body []byte, checkAddr func(string) error) (q LeaseRequest, err error) {
	r := wire.NewReader(body)
	q = LeaseRequest{
		Generation:    r.Uint64(),
		Serial:        r.Uvarint(),
		Epoch:         r.Uvarint(),
		Synced:        r.Uvarint(),
		SyncAttempted: r.Uvarint(),
		Stopped:       r.Bool(),
		InUse:         r.Bool(),
		Settings:      readGroupSettings(&r),
		Member:        readOptionalNodeMeta(&r, checkAddr),
	}
	return q, r.End()
}

// A LeaseResponse is the reply to an OpLease. It is zero if the responder is not
// in the requester's group.
type LeaseResponse struct {
	Generation uint64        // responder's group
	HasLease   bool          // whether the responder holds a lease
	Leader     uint64        // incarnation of the leader, or 0 if it is unknown
	Term       uint64        // Raft term in which Leader was elected
	Granted    time.Duration // duration of the requester's lease, or 0 if none was granted
	Released   bool          // whether a leaving requester is no longer needed
	// Settled is set if the group has finished reassigning votes and shards after
	// the requester joined, so that another member can safely stop.
	Settled bool

	Group *Group // the group's state, or nil if the requester is up to date
}

// Append appends the reply to an OpLease.
func (a *LeaseResponse) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendUint64(b, a.Generation), a.HasLease)
	b = wire.AppendUvarint(wire.AppendUint64(b, a.Leader), a.Term)
	b = wire.AppendUvarint(b, uint64(a.Granted))
	b = wire.AppendBool(wire.AppendBool(b, a.Released), a.Settled)
	return appendOptionalGroup(b, a.Group)
}

// ReadLeaseResponse decodes the reply to an OpLease. checkAddr returns an error
// for an address that cannot be dialed.
func ReadLeaseResponse(body []byte, checkAddr func(string) error) (a LeaseResponse, err error) {
	r := wire.NewReader(body)
	a = LeaseResponse{
		Generation: r.Uint64(),
		HasLease:   r.Bool(),
		Leader:     r.Uint64(),
		Term:       r.Uvarint(),
		Granted:    time.Duration(r.Uvarint()),
		Released:   r.Bool(),
		Settled:    r.Bool(),
	}
	if a.Granted < 0 || a.Granted > MaxGroupLease {
		r.Fail("lease duration out of range")
	}
	a.Group, err = readOptionalGroup(&r, checkAddr)
	return a, err
}

// A GroupQuery is the body of an OpGroupStatus.
type GroupQuery struct {
	Generation, Serial uint64 // latest state known to the requester, or zero
	// Retired is the requester's incarnation if the requester is shutting down and
	// will never vote or serve again, and 0 otherwise.
	Retired uint64
}

// Append appends the body of an OpGroupStatus.
func (q *GroupQuery) Append(b []byte) []byte {
	return wire.AppendUint64(wire.AppendUvarint(wire.AppendUint64(b, q.Generation), q.Serial), q.Retired)
}

// ReadGroupQuery decodes the body of an OpGroupStatus.
func ReadGroupQuery(body []byte) (GroupQuery, error) {
	r := wire.NewReader(body)
	q := GroupQuery{Generation: r.Uint64(), Serial: r.Uvarint(), Retired: r.Uint64()}
	return q, r.End()
}

// A GroupStatus is the reply to an OpGroupStatus.
type GroupStatus struct {
	// Member is the responder's metadata, or nil if the responder will never take
	// part in a group.
	Member     *NodeMeta
	Settings   GroupSettings // responder's configuration
	ViewDigest uint64        // digest of the responder's view
	// Generation and Serial identify the latest state known to the responder. They
	// are zero if it knows none.
	Generation, Serial uint64
	HasQuorum          bool // whether the responder's group had a leader within the last lease

	// Required lists the processes that may be running a group that the responder
	// knows of. A new group must include each of them that is not dead.
	Required []ring.Member
	Dead     []uint64 // processes that the responder has proof are dead
	// DeadUnderLease is the subset of Dead for which the responder obtained the
	// proof while it had a lease.
	DeadUnderLease []uint64

	Group *Group // responder's state, or nil if it has none or the requester is up to date
}

// Append appends the reply to an OpGroupStatus.
func (s *GroupStatus) Append(b []byte) []byte {
	b = s.Settings.append(appendOptionalNodeMeta(b, s.Member))
	b = wire.AppendUint64(wire.AppendUint64(b, s.ViewDigest), s.Generation)
	b = wire.AppendBool(wire.AppendUvarint(b, s.Serial), s.HasQuorum)
	b = appendIncarnations(appendIncarnations(appendProcesses(b, s.Required), s.Dead), s.DeadUnderLease)
	return appendOptionalGroup(b, s.Group)
}

// ReadGroupStatus decodes the reply to an OpGroupStatus. checkAddr returns an
// error for an address that cannot be dialed.
func ReadGroupStatus(body []byte, checkAddr func(string) error) (s GroupStatus, err error) {
	r := wire.NewReader(body)
	s = GroupStatus{
		Member:         readOptionalNodeMeta(&r, checkAddr),
		Settings:       readGroupSettings(&r),
		ViewDigest:     r.Uint64(),
		Generation:     r.Uint64(),
		Serial:         r.Uvarint(),
		HasQuorum:      r.Bool(),
		Required:       readProcesses(&r, checkAddr),
		Dead:           readIncarnations(&r),
		DeadUnderLease: readIncarnations(&r),
	}
	s.Group, err = readOptionalGroup(&r, checkAddr)
	return s, err
}

// A GroupProposal is the body of an OpProposeGroup. It asks a process to leave
// its leaderless group, if it has one, and to join a new group. The reply is one
// byte, which is 1 if the process accepts.
type GroupProposal struct {
	// Abort is set if the sender has given up the proposal.
	Abort bool
	// Generation and Serial identify the state that the recipient reported. The
	// recipient rejects the proposal if its state has changed since.
	Generation, Serial uint64

	Members []ring.Member // processes that must all accept the proposal
	Dead    []uint64      // processes that are proven or declared dead
	Group   *Group        // first state of the new group
}

// Append appends the body of an OpProposeGroup.
func (p *GroupProposal) Append(b []byte) []byte {
	b = wire.AppendUvarint(wire.AppendUint64(wire.AppendBool(b, p.Abort), p.Generation), p.Serial)
	return p.Group.Append(appendIncarnations(appendProcesses(b, p.Members), p.Dead))
}

// ReadGroupProposal decodes the body of an OpProposeGroup. checkAddr returns an
// error for an address that cannot be dialed.
func ReadGroupProposal(body []byte, checkAddr func(string) error) (p GroupProposal, err error) {
	r := wire.NewReader(body)
	p = GroupProposal{
		Abort:      r.Bool(),
		Generation: r.Uint64(),
		Serial:     r.Uvarint(),
		Members:    readProcesses(&r, checkAddr),
		Dead:       readIncarnations(&r),
	}
	state := r.Rest()
	if err := r.End(); err != nil {
		return p, err
	}
	p.Group, err = ReadGroup(state, checkAddr)
	return p, err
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
