package group

import (
	"fmt"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
)

func processes(ids ...uint64) (members []ring.Member) {
	for _, id := range ids {
		members = append(members, ring.Member{Incarnation: id})
	}
	return members
}

// statusOf returns the status of a process without a quorum. Its state may be
// nil.
func statusOf(id uint64, state *protocol.Group, dead ...uint64) protocol.GroupStatus {
	s := protocol.GroupStatus{
		Member: nodeMeta(id, ring.Active), Settings: Settings{MinMembers: 2, Lease: DefaultLease},
		Group: state, Dead: dead,
	}
	if state != nil {
		s.Generation = state.Generation
		s.Serial = state.Serial
		s.Required = processes(targetVoters(state.Voters)...)
	}
	return s
}

func TestPlanRecovery(t *testing.T) {
	type survey = []protocol.GroupStatus
	old := newState(1, 2, 3)
	strict := newState(1, 2, 3)
	strict.MinMembers = 3
	leaving := statusOf(5, nil)
	led := statusOf(2, old)
	leaving.Member.State = ring.Leaving
	led.HasQuorum = true
	for name, c := range map[string]struct {
		survey survey
		want   error
	}{
		"founding":         {survey{statusOf(4, nil), statusOf(5, nil)}, nil},
		"founding alone":   {survey{statusOf(4, nil)}, tooFewError{1, 2}},
		"leaving founder":  {survey{statusOf(4, nil), leaving}, tooFewError{1, 2}},
		"voters dead":      {survey{statusOf(1, old, 2), statusOf(4, nil, 3)}, nil},
		"voter missing":    {survey{statusOf(1, old, 2), statusOf(4, nil)}, missingError(processes(3))},
		"leader elsewhere": {survey{statusOf(1, old, 3), led, statusOf(4, nil)}, errHasLeader},
		"group's minimum":  {survey{statusOf(1, strict, 2, 3), statusOf(4, nil)}, tooFewError{2, 3}},
	} {
		_, err := planRecovery(c.survey, c.survey[0].Generation, nil)
		require.Equal(t, c.want, err, name)
	}

	alone := survey{statusOf(1, strict)}
	_, err := planRecovery(alone, 1, func(id uint64) bool { return id == 2 })
	require.Equal(t, missingError(processes(3)), err)
	r, err := planRecovery(alone, 1, func(uint64) bool { return true })
	require.NoError(t, err, "an operator overrides MinMembers")
	require.Equal(t, []uint64{2, 3}, r.dead)

	later := *old
	later.Serial++
	r, err = planRecovery(survey{statusOf(1, old, 3), statusOf(2, &later), statusOf(4, nil)}, 1, nil)
	require.NoError(t, err)
	require.Same(t, &later, r.members[0].Group, "the member with the latest state coordinates")

	longer := statusOf(1, &later, 3)
	newer := statusOf(2, old)
	longer.LogEnd = protocol.LogEnd{Term: 1, Index: 9}
	newer.LogEnd = protocol.LogEnd{Term: 2, Index: 5}
	r, err = planRecovery(survey{longer, newer}, 1, nil)
	require.NoError(t, err)
	require.Equal(t, newer, r.members[0], "the log with the later term takes precedence")
}

func TestIsCurrent(t *testing.T) {
	changing := newState(1, 2)
	changing.Voters[0].Role = protocol.Incoming
	for name, c := range map[string]struct {
		base *protocol.Group
		want bool
	}{
		"one of two":            {newState(1, 2), true},
		"one of three":          {newState(1, 2, 3), false},
		"survivor may not vote": {changing, false},
	} {
		survivor := statusOf(1, c.base)
		r := recovery{members: []protocol.GroupStatus{survivor, statusOf(9, nil)}}
		require.Equal(t, c.want, r.isCurrent(c.base, Status{}), name)
	}

	base := newState(1, 2, 3)
	other := newState(2)
	other.Generation = 1 << lineageShift
	r := recovery{members: []protocol.GroupStatus{statusOf(1, base), statusOf(2, other)}}
	require.False(t, r.isCurrent(base, Status{}), "a voter that has moved to another group is no survivor")

	// The survivor is handing its vote to member 3.
	base.Voters[0].Role = protocol.Outgoing
	base.Voters[2].Role = protocol.Incoming
	require.True(t, r.isCurrent(base, Status{Voters: []uint64{1, 2}}))
	require.False(t, r.isCurrent(base, Status{Voters: []uint64{1, 2}, Changing: true}))
	require.False(t, r.isCurrent(base, Status{Voters: []uint64{1, 2, 3}}))
}

// replacedBy returns the error of a call that reached the given process instead
// of the intended process.
func replacedBy(id uint64) error {
	return &mux.HandshakeError{Code: mux.RefusedIncarnation, Peer: mux.Identity{Incarnation: id}}
}

func TestProofOfDeath(t *testing.T) {
	g := newIdleGroup(t, newState(1, 2))
	g.ObserveError(ring.Member{Incarnation: 1}, fmt.Errorf("dial: %w", syscall.ECONNREFUSED))
	require.False(t, g.isDead(1), "a firewall may refuse connections to a live process")
	g.ObserveError(ring.Member{Incarnation: 1}, replacedBy(7))
	require.True(t, g.isDead(1))
	s := g.serveQuery(&protocol.GroupQuery{Retired: 2})
	require.ElementsMatch(t, []uint64{1, 2}, s.Dead)
}

// proposalTo returns a proposal to g for a group of the given members. The first
// member's ID serves as the generation.
func proposalTo(g *Group, ids ...uint64) *protocol.GroupProposal {
	p := &protocol.GroupProposal{Members: processes(ids...), Group: newState(ids...)}
	p.Group.Generation = ids[0] << lineageShift
	if g.latest != nil {
		p.Generation = g.latest.Generation
		p.Serial = g.latest.Serial
	}
	return p
}

func TestProposalMustIncludeRequiredProcesses(t *testing.T) {
	t.Run("witness", func(t *testing.T) {
		g := newIdleGroup(t, nil)
		witness := nodeMeta(1, ring.Active)
		witness.KnowsGroup = true
		g.View.Swap(cluster.Next([]protocol.NodeMeta{*witness}, nil, time.Now(), time.Second))
		g.ObserveView()
		g.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
		require.False(t, g.serveProposal(proposalTo(g, 2)))
		require.True(t, g.serveProposal(proposalTo(g, 2, 1)))
	})
	t.Run("voter and successor", func(t *testing.T) {
		g := newIdleGroup(t, newState(1))
		p := proposalTo(g, 2)
		require.False(t, g.serveProposal(p))
		g.ObserveError(ring.Member{Incarnation: 1}, replacedBy(7))
		p.Dead = []uint64{1}
		require.False(t, g.serveProposal(p), "the successor may have taken over the vote")
		p.Members = processes(2, 7)
		require.True(t, g.serveProposal(p))
	})
	t.Run("concurrent coordinators", func(t *testing.T) {
		g := newIdleGroup(t, nil)
		first := proposalTo(g, 1, 2)
		require.True(t, g.serveProposal(first))
		require.False(t, g.serveProposal(proposalTo(g, 3, 2)))
		abort := *first
		abort.Abort = true
		g.serveProposal(&abort)
		require.True(t, g.serveProposal(proposalTo(g, 3, 2)))
	})
}

// An idleReplica reports the end of its log. Any other use of it panics.
type idleReplica struct {
	Replica
	end protocol.LogEnd
}

func (r idleReplica) Tail() (protocol.LogEnd, []Entry) { return r.end, nil }

func TestVoterRejectsProposalWithoutItsData(t *testing.T) {
	g := newIdleGroup(t, nil)
	p := proposalTo(g, g.Incarnation)
	p.Snapshot = 1
	g.incoming = &snapshot{id: 2}
	require.False(t, g.serveProposal(p))
	p.Snapshot = 2
	require.True(t, g.serveProposal(p))
}

func TestOutdatedProposalIsRejected(t *testing.T) {
	for name, change := range map[string]func(*Group){
		"quorum":      func(g *Group) { g.quorumUntil = g.Clock.Elapsed() + time.Hour },
		"lease":       func(g *Group) { g.leaseUntil.Store(int64(g.Clock.Elapsed() + time.Hour)) },
		"later state": func(g *Group) { g.latest.Serial++ },
		"longer log":  func(g *Group) { g.replica = idleReplica{end: protocol.LogEnd{Term: 1, Index: 2}} },
		"other group": func(g *Group) { g.latest.Generation++ },
	} {
		g := newIdleGroup(t, newState(1))
		p := proposalTo(g, 1)
		change(g)
		require.False(t, g.serveProposal(p), name)
	}
}

// TestFrozenMember checks that a member that has accepted a proposal takes no
// part in its old group until that group has had a quorum for two leases.
func TestFrozenMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newIdleGroup(t, newState(1))
		g.replica = idleReplica{}
		require.True(t, g.serveProposal(proposalTo(g, 1)))
		g.Go(g.runTicker)
		g.step(protocol.RaftMessage{Generation: 1})
		granted, _ := g.handleLease(&protocol.ConsensusLeaseResponse{Generation: 1, Granted: time.Second}, 1, 0)
		require.False(t, granted)
		for range 3 {
			g.withLock(func() { g.observeGroup(newState(1), true) })
			time.Sleep(DefaultLease * 9 / 10)
		}
		require.False(t, g.isBroken())
		g.withLock(func() { g.replica = nil })
		require.True(t, g.isFrozen())
		g.withLock(func() { g.observeGroup(newState(1), true) })
		require.False(t, g.isFrozen())
	})
}

// TestPromiseSurvivesNewsOfAnEarlierRecovery covers a member that learns of an
// earlier recovery after it has accepted a proposal to replace that recovery.
// If the member forgot its promise, both groups could get a quorum.
func TestPromiseSurvivesNewsOfAnEarlierRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newIdleGroup(t, newState(1))
		earlier := newState(1, g.Incarnation)
		earlier.Generation = nextGeneration(1)
		earlier.Voters = earlier.Voters[:1]
		require.True(t, g.serveProposal(proposalTo(g, 1)))
		g.observeGroup(earlier, false)
		for range 3 {
			g.observeGroup(earlier, true)
			require.True(t, g.isFrozen())
			time.Sleep(DefaultLease * 9 / 10)
		}
		g.observeGroup(earlier, true)
		require.Same(t, earlier, g.Committed(), "a lasting quorum shows that the proposal has failed")
	})
}

func TestYieldsTo(t *testing.T) {
	type side struct {
		members int
		inUse   bool
	}
	for name, c := range map[string]struct {
		own, other side
		hasQuorum  bool
		dead       []uint64
		want       bool
	}{
		"to a larger group":         {own: side{2, true}, other: side{3, true}, hasQuorum: true, want: true},
		"to a smaller group":        {own: side{3, true}, other: side{2, true}, hasQuorum: true},
		"to a larger unused group":  {own: side{2, true}, other: side{5, false}, hasQuorum: true},
		"unused to a used group":    {own: side{5, false}, other: side{1, true}, hasQuorum: true, want: true},
		"leaderless to a lone node": {own: side{5, true}, other: side{1, true}},
		"leaderless to a majority":  {own: side{5, true}, other: side{3, true}, want: true},
		"beyond repair":             {own: side{5, true}, other: side{1, true}, dead: []uint64{1, 2, 3}, want: true},
	} {
		g := newIdleGroup(t, nil)
		g.latest = newState([]uint64{g.Incarnation, 1, 2, 3, 4}[:c.own.members]...)
		other := newState([]uint64{5, 6, 7, 8, 9}[:c.other.members]...)
		g.latest.InUse = c.own.inUse
		g.latest.Dead = c.dead
		other.InUse = c.other.inUse
		other.Generation = 1 << lineageShift
		if c.hasQuorum {
			g.quorumUntil = g.Clock.Elapsed() + time.Hour
		}
		require.Equal(t, c.want, g.yieldsTo(other), name)
	}
}
