package gossip

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// TestSeedKnowsJoinerWhenJoinReturns checks that the seed lists the new member
// as soon as Join returns. Otherwise the seed could shut down without handing
// its data off to the new member.
func TestSeedKnowsJoinerWhenJoinReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		for range 300 {
			seed := n.add()
			joiner := n.add()
			require.NoError(t, joiner.Join(t.Context(), seed.addr))
			require.Equal(t, names([]*peer{seed, joiner}), seed.list())
			seed.Close()
			joiner.Close()
		}
	})
}
