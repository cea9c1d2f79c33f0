package cluster

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

func TestClusterVersion(t *testing.T) {
	build := func(incarnation uint64, low, high uint16) protocol.NodeMeta {
		return protocol.NodeMeta{
			Incarnation: incarnation, Addr: fmt.Sprint("host:", incarnation), Weight: 1, State: ring.Active,
			Algorithm: ring.Algorithm, Versions: protocol.Versions{Min: low, Max: high},
		}
	}
	var v *View
	next := func(members ...protocol.NodeMeta) int {
		v = Next(members, v, time.Now(), time.Second)
		return int(v.Versions.Max)
	}
	require.Equal(t, 3, next(build(1, 3, 3), build(2, 3, 4)), "during an upgrade")
	require.Equal(t, 4, next(build(2, 3, 4), build(3, 3, 4)), "after the upgrade")
	require.Equal(t, 3, next(build(3, 3, 4), build(4, 3, 3)), "during a rollback")

	require.Equal(t, 3, next(build(5, 4, 5), build(3, 3, 4), build(4, 3, 3)), "with an incompatible process")
	require.Len(t, v.Target.Members, 2)
	require.Equal(t, []string{"host:5 supports versions 4 to 5, the cluster supports 3 to 3"}, v.Incompatible)
	require.Equal(t, 4, next(build(5, 4, 5), build(3, 3, 4)), "after the oldest build has left")
	require.Empty(t, v.Incompatible)
}
