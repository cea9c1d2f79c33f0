package membership

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

func TestReplacedMembersStayExcluded(t *testing.T) {
	at := func(incarnation uint64, state ring.State) protocol.NodeMeta {
		return protocol.NodeMeta{Addr: "a:1", Incarnation: incarnation, State: state}
	}
	crashed := at(1, ring.Active)
	next := at(2, ring.Active)
	leaving := at(2, ring.Leaving)
	other := protocol.NodeMeta{Addr: "b:1", Incarnation: 3, State: ring.Leaving}

	var r replacedSet
	left := func(listed ...protocol.NodeMeta) []protocol.NodeMeta { return r.filter(listed, 9) }
	require.Equal(
		t,
		[]protocol.NodeMeta{crashed, next, other},
		left(crashed, next, other),
		"no member is excluded while the newer incarnation is active",
	)
	require.Equal(t, []protocol.NodeMeta{leaving, other}, left(crashed, leaving, other))
	require.Equal(t, []protocol.NodeMeta{other}, left(crashed, other))
	require.Empty(t, left())

	// The newer process is killed while leaving and restarts with its clock set
	// back, so it gets a lower incarnation.
	starts := at(1, ring.Joining)
	runs := at(1, ring.Active)
	require.Equal(t, []protocol.NodeMeta{leaving}, left(leaving, starts))
	require.Equal(
		t,
		[]protocol.NodeMeta{leaving, runs},
		left(leaving, runs),
		"a member whose metadata changed should be included again",
	)
	require.Equal(t, []protocol.NodeMeta{runs}, left(runs))

	self := at(9, ring.Joining)
	later := at(10, ring.Leaving)
	require.Equal(t, []protocol.NodeMeta{self, later}, left(self, later))
}
