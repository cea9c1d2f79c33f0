package group

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

func TestLeasesNeedMinMembers(t *testing.T) {
	s := newScript(1, 2, 3)
	s.group.MinMembers = 3
	require.Zero(t, s.request(1, ring.Active))
	require.Zero(t, s.request(2, ring.Active))
	require.Equal(t, DefaultLease, s.request(3, ring.Active))
	require.Zero(t, s.request(4, ring.Active), "member 4 is not in the epoch")
	s.now += DefaultLease
	s.renew(1, 4)
	require.Zero(t, s.request(2, ring.Active), "member 3 is silent, and member 4 does not count")
}

func TestLargestSettingsApply(t *testing.T) {
	s := newScript(1, 2, 3)
	s.settings[2] = Settings{MinMembers: 3, Lease: DefaultLease}
	s.settings[3] = Settings{MinMembers: 1, Lease: 4 * time.Second}
	s.renew(1, 2)
	require.Equal(t, DefaultLease, s.request(3, ring.Active), "the longer lease is not committed yet")
	s.advance(0)
	require.Equal(t, Settings{MinMembers: 3, Lease: 4 * time.Second}, s.group.GroupSettings)
}

// TestPartitionDoesNotLowerMinMembers cuts off the only member that has
// configured the group's MinMembers.
func TestPartitionDoesNotLowerMinMembers(t *testing.T) {
	s := newScript(1, 2, 3)
	s.settings[3] = Settings{MinMembers: 3, Lease: DefaultLease}
	s.renew(1, 2, 3)
	s.run(3*time.Second, 1, 2)
	require.Equal(t, []uint64{1, 2}, s.members())
	require.Equal(t, 3, s.group.MinMembers)
	s.run(time.Second, 1, 2, 4)
	require.Equal(t, 1, s.group.MinMembers, "three members now agree on the lower value")
}

// TestShorterLease checks that the state gets a shorter lease only when the
// longer leases have run down, because a new leader relies on the state.
func TestShorterLease(t *testing.T) {
	const long = 4 * time.Second
	s := newScript(1, 2)
	s.group.Lease, s.settings[2] = long, Settings{MinMembers: 1, Lease: long}
	s.run(2*long, 1, 2)
	delete(s.settings, 2)
	require.Equal(t, DefaultLease, s.request(2, ring.Active))
	s.run(long-DefaultLease, 1, 2)
	require.Equal(t, long, s.group.Lease)
	s.now += DefaultLease / 2
	s.renew(1, 2)
	next := s.Next(s.group, s.raft, s.now)
	require.Equal(t, DefaultLease, next.Lease)
	s.settings[2] = Settings{MinMembers: 1, Lease: long}
	require.Equal(t, DefaultLease, s.request(2, ring.Active), "the proposal may already be committed")
}

// TestNewLeaderWaitsOutLongerLease checks that a new leader assumes the lease
// of the state that it found, even if it has since shortened the lease.
func TestNewLeaderWaitsOutLongerLease(t *testing.T) {
	const long = 4 * time.Second
	s := newScript(1, 2, 3)
	s.group.Lease = long
	s.group.Epochs = append(s.group.Epochs, protocol.Epoch{Number: 2, Members: s.group.Epochs[0].Members[:2]})
	s.run(long-DefaultLease, 1, 2)
	require.Equal(t, long, s.group.Lease)
	s.run(DefaultLease, 1, 2)
	require.Equal(t, DefaultLease, s.group.Lease)
	require.False(t, s.group.Epochs[0].Closed, "member 3 may still have a lease")
	require.Len(t, s.group.Epochs, 2)
	s.run(DefaultLease, 1, 2)
	require.Len(t, s.group.Epochs, 1)
}
