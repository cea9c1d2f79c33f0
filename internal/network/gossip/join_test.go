package gossip

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// TestJoinIsKnownThere: when Join returns, the member that was joined knows of it. Else it could leave the next moment and
// take with it what the other one was to have.
func TestSeedKnowsJoinerWhenJoinReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		for range 300 {
			seed, joiner := n.add(), n.add()
			require.NoError(t, joiner.Join(t.Context(), seed.addr))
			require.Equal(t, names([]*peer{seed, joiner}), seed.list())
			seed.Close()
			joiner.Close()
		}
	})
}
