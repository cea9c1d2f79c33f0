package group

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
)

func TestLeasesNeedMinMembers(t *testing.T) {
	s := newScript(1, 2, 3)
	s.group.MinMembers = 3
	require.Zero(t, s.request(1, ring.Active))
	require.Zero(t, s.request(2, ring.Active))
	require.Equal(t, DefaultLease, s.request(3, ring.Active))
	require.Zero(t, s.request(4, ring.Active), "member 4 is not in the group")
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
