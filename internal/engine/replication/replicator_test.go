package replication

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/state/cluster"
)

func TestSentSetSeparatesItemsMembersAndRoles(t *testing.T) {
	replica := cluster.ReplicationTarget{Incarnation: 1}
	previous := cluster.ReplicationTarget{Member: replica.Member, PreviousOwner: true}
	other := cluster.ReplicationTarget{Incarnation: 2}
	const unsent, asPrevious, asReplica = 0, 1, 2 // by item%3
	sent := make(sentSet)
	for item := range 200 {
		if item%3 != unsent {
			sent.add(replica.Incarnation, item, item%3 != asPrevious)
		}
	}
	for item := range 200 {
		require.Equal(t, item%3 == unsent, sent.needs(previous, item), "item %d", item)
		require.Equal(t, item%3 != asReplica, sent.needs(replica, item), "item %d", item)
		require.True(t, sent.needs(other, item), "item %d", item)
	}
}
