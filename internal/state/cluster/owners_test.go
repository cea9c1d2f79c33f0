package cluster

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A newly active member may use a table that lacks other members that became
// active at the same time. It must therefore receive all writes during the
// grace period.
func TestNewMembersReceiveAllWrites(t *testing.T) {
	member := func(incarnation uint64, state ring.State) protocol.NodeMeta {
		return protocol.NodeMeta{
			Addr:              fmt.Sprint(incarnation),
			Incarnation:       incarnation,
			State:             state,
			Weight:            1,
			ReplicationFactor: 1,
			Algorithm:         ring.Algorithm,
		}
	}
	const grace = time.Second
	now := time.Now()
	alone := Next([]protocol.NodeMeta{member(1, ring.Active)}, nil, now, grace)
	joining := Next(
		[]protocol.NodeMeta{member(1, ring.Active), member(2, ring.Joining), member(3, ring.Joining)},
		alone,
		now.Add(2*grace),
		grace,
	)
	at := now.Add(3 * grace)
	both := Next(
		[]protocol.NodeMeta{member(1, ring.Active), member(2, ring.Active), member(3, ring.Active)},
		joining,
		at,
		grace,
	)
	one := Next(
		[]protocol.NodeMeta{member(1, ring.Active), member(2, ring.Active), member(3, ring.Joining)},
		joining,
		at,
		grace,
	)
	// A forwarder skips neither an unlisted newcomer nor a previous owner.
	afterOne := Next(both.Members, one, at, grace)
	for shard := range ring.Shards {
		skipped := afterOne.NewcomersAmong([]uint64{1, 2}, shard)
		require.Equal(t, !one.Owns(2, shard), slices.Contains(skipped, 2))
		require.NotContains(t, skipped, uint64(3))
	}
	isTarget := func(v *View, shard int, incarnation uint64, at time.Time) (found, previous bool) {
		targets := v.AppendReplicationTargets(nil, shard, at)
		i := slices.IndexFunc(targets, func(t ReplicationTarget) bool { return t.Incarnation == incarnation })
		return i >= 0, i >= 0 && targets[i].PreviousOwner
	}
	owned := 0
	for shard := range ring.Shards {
		if !one.Owns(2, shard) || both.Owns(2, shard) {
			continue
		}
		owned++ // member 2 owns this shard only while it does not see member 3
		found, previous := isTarget(both, shard, 2, at.Add(grace/2))
		require.True(t, found && previous)
		found, _ = isTarget(both, shard, 2, at.Add(grace))
		require.False(t, found)
		later := Next(append(slices.Clone(both.Members), member(4, ring.Joining)), both, at.Add(grace/2), grace)
		found, _ = isTarget(later, shard, 2, at.Add(grace*3/4))
		require.True(t, found, "the new member must remain a target in the next view")
		found, _ = isTarget(later, shard, 2, at.Add(grace))
		require.False(t, found, "the next view must not extend the grace period")
		if owned == 20 {
			break
		}
	}
	require.Equal(t, 20, owned)
}

func TestNewcomerReceivesTrustedShards(t *testing.T) {
	var v *View
	now := time.Now()
	install := func(states ...ring.State) {
		var members []protocol.NodeMeta
		for i, state := range states {
			m := ring.Member{Incarnation: uint64(i + 1), Addr: fmt.Sprint(i), State: state, Weight: 1}
			members = append(members, protocol.NodeMeta{Member: m, ReplicationFactor: 1, Algorithm: ring.Algorithm})
		}
		v = Next(members, v, now, time.Second)
	}
	install(ring.Active, ring.Joining)
	now = now.Add(time.Hour)
	install(ring.Active, ring.Active)
	var foreign []int
	for shard := range ring.Shards {
		if !v.Owns(2, shard) {
			foreign = append(foreign, shard)
		}
	}
	listed := foreign[0]
	unlisted := foreign[1]
	receives := func(shard int) bool {
		return slices.ContainsFunc(v.AppendReplicationTargets(nil, shard, now), func(t ReplicationTarget) bool {
			return t.Incarnation == 2
		})
	}
	v.AdoptedBy(2, time.Now)
	require.True(t, receives(unlisted), "a digest alone may come from a delayed message")

	var trusted protocol.ShardSet
	trusted.Add(listed)
	asked := v.UnconfirmedNewcomers(now)[0]
	digest := v.Digest
	asked.Trusted.Store(&trusted)
	require.Len(t, v.RecentReplicationTargets(unlisted, now), 2, "the newcomer may know of an earlier attempt")
	install(ring.Active, ring.Active, ring.Joining)
	require.Empty(t, v.UnconfirmedNewcomers(now))
	require.True(t, receives(listed))
	require.False(t, receives(unlisted))

	install(ring.Active)
	install(ring.Active, ring.Active)
	require.Equal(t, digest, v.Digest)
	asked.Trusted.Store(&trusted) // a late reply
	require.True(t, receives(unlisted), "a member that returns must send a new list")
}
