package linear

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// TestWriteFailsWhenReplicaIsUnreachable checks that a write fails with
// ErrUnavailable if it cannot reach a replica that is still in the group.
func TestWriteFailsWhenReplicaIsUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		leader := cs.Alive()[0].Group.Stats().Leader
		key := ""
		var primary, other *Caches
		for i := 0; key == "" || primary.Incarnation == leader || other.Incarnation == leader; i++ {
			key = fmt.Sprint(i)
			primary, other = cs.owners(key)
		}
		cs.CutLinks(func(from, to *grouptest.Member) bool {
			return from.Incarnation == primary.Incarnation && to.Incarnation == other.Incarnation
		})
		start := time.Now()
		_, err := primary.Change(t.Context(), set(key, "1"))
		require.ErrorIs(t, err, protocol.ErrUnavailable)
		require.Less(t, time.Since(start), 6*time.Second)
		cs.Heal()
		time.Sleep(time.Second)
		require.Equal(t, "1", get(t, other, key), "it went on")
	})
}

// TestBriefPartitionOfOwnersLosesNoData checks that a shard is not declared
// lost while its owners are unreachable but still in the membership view.
func TestBriefPartitionOfOwnersLosesNoData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		time.Sleep(5 * time.Second)
		for i := range 100 {
			_, err := cs.all()[0].Change(t.Context(), set(fmt.Sprint(i), "1"))
			require.NoError(t, err)
		}
		majority := cs.Alive()[0].Group.Stats().Voters[:3]
		inMajority := func(m *grouptest.Member) bool { return slices.Contains(majority, m.Incarnation) }
		cs.CutLinks(func(a, b *grouptest.Member) bool { return inMajority(a) != inMajority(b) })
		time.Sleep(3 * time.Second)
		cs.Heal()
		cs.Await(10*time.Second, "all shards are synced", cs.allSynced)
		for i := range 100 {
			require.Equal(t, "1", get(t, cs.all()[i%5], fmt.Sprint(i)))
		}
	})
}

// TestCallsAfterLeavingGroup checks that a node that has left the group can
// still read and write as a client, even as membership changes.
func TestCallsAfterLeavingGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 4)
		time.Sleep(5 * time.Second)
		leaver := cs.Alive()[3]
		leaver.State.Store(uint32(ring.Leaving))
		cs.UpdateViews()
		require.NoError(t, leaver.Group.Leave(t.Context()))
		for i := range 3 {
			cs.Start(&grouptest.Member{})
			time.Sleep(2 * time.Second)
			key := fmt.Sprint(i)
			_, err := cs.of[leaver].Change(t.Context(), set(key, "1"))
			require.NoError(t, err)
			require.Equal(t, "1", get(t, cs.of[leaver], key))
			require.False(t, leaver.Group.HasLease())
		}
	})
}

// TestAllOwnersUnreachable checks that shards whose owners are all unreachable
// are not declared lost until the operator declares the owners dead. In the
// meantime, requests for those shards must fail fast.
func TestAllOwnersUnreachable(t *testing.T) {
	for _, recovers := range []bool{true, false} {
		t.Run(fmt.Sprint("owners recover: ", recovers), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cs := newTestCluster(t, 5)
				time.Sleep(5 * time.Second)
				for i := range 200 {
					_, err := cs.all()[0].Change(t.Context(), set(fmt.Sprint(i), "1"))
					require.NoError(t, err)
				}
				majority := cs.Alive()[0].Group.Stats().Voters[:3]
				cs.Partition(func(m *grouptest.Member) bool { return slices.Contains(majority, m.Incarnation) })
				time.Sleep(5 * time.Second)
				var others []*Caches
				for _, m := range cs.Alive() {
					if slices.Contains(majority, m.Incarnation) {
						others = append(others, cs.of[m])
						require.Equal(t, m.Group.Committed().Current().Number, cs.of[m].SyncAttempted())
					}
				}
				countAbsent := func() (absent int) {
					for i := range 200 {
						q := set(fmt.Sprint(i), "2")
						q.Cond = true
						start := time.Now()
						if _, err := others[i%3].Change(t.Context(), q); err == nil {
							absent++
						} else if !errors.Is(err, protocol.ErrConflict) {
							require.ErrorIs(t, err, protocol.ErrUnavailable)
							require.Regexp(
								t,
								`no response from \S+ \(.+; if the failure is permanent, call Node.ResetGroup`,
								err.Error(),
							)
							require.Less(t, time.Since(start), 100*time.Millisecond)
						}
					}
					return absent
				}
				require.Zero(t, countAbsent())
				if recovers {
					cs.Heal()
					cs.Await(20*time.Second, "all shards are synced", cs.allSynced)
					require.Zero(t, countAbsent())
					return
				}
				unavailable := 0
				for _, l := range others {
					unavailable += l.UnavailableShards()
				}
				require.Positive(t, unavailable)
				require.NoError(t, others[0].Group.Reset(t.Context()))
				time.Sleep(5 * time.Second)
				require.Positive(t, countAbsent())
				for _, l := range others {
					require.Zero(t, l.UnavailableShards())
				}
			})
		})
	}
}

// TestReadersOfPendingWrite checks that reads wait for an entry left pending by
// the previous primary, and that their retries do not pile up on the key lock.
func TestReadersOfPendingWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		leader := cs.Alive()[0].Group.Stats().Leader
		name := protocol.CacheKey{Cache: "c"}
		var primary, other *Caches
		for i := 0; name.Key == "" || primary.Incarnation == leader || other.Incarnation == leader; i++ {
			name.Key = fmt.Sprint(i)
			primary, other = cs.owners(name.Key)
		}
		cs.CutLinks(func(from, to *grouptest.Member) bool {
			return from.Incarnation == primary.Incarnation && to.Incarnation == other.Incarnation
		})
		sh := &primary.shards[shardOf(name)]
		left := protocol.LinearEntry{
			CacheKey: name,
			Stamp:    protocol.LinearVersion{Epoch: 1},
			Flags:    protocol.FlagPending,
			Value:    []byte("1"),
		}
		sh.mu.Lock()
		primary.put(sh, fromWire(left, primary.Clock.Elapsed()))
		sh.mu.Unlock()
		for range 10 {
			_, err := primary.Get(t.Context(), name, nil)
			require.ErrorIs(t, err, protocol.ErrUnavailable)
		}
		sh.mu.Lock()
		waiters := sh.keyLocks[name].refs
		sh.mu.Unlock()
		require.Less(t, waiters, 20, "retries must not pile up on the key lock")
		cs.Heal()
		time.Sleep(time.Second)
		require.Equal(t, "1", get(t, other, name.Key))
	})
}

// TestSlowTransferKeepsShardAvailable checks that a shard with one unreachable
// owner is not marked unavailable while the other owner is merely slow to
// transfer it.
func TestSlowTransferKeepsShardAvailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		_, err := ps.primary.Change(t.Context(), set("a", "1"))
		require.NoError(t, err)
		slow := time.Now().Add(8 * time.Second)
		ps.delay.Store(new(func(_, to uint64, op uint8) time.Duration {
			if to == ps.replica.Incarnation && op == protocol.OpLinearSync && time.Now().Before(slow) {
				return 2 * callTimeout
			}
			return 0
		}))
		ps.CutLinks(func(from, to *grouptest.Member) bool {
			return (from.Incarnation == ps.primary.Incarnation) != (to.Incarnation == ps.primary.Incarnation)
		})
		for range 1000 {
			time.Sleep(10 * time.Millisecond)
			for _, l := range ps.all() {
				if l != ps.primary {
					sh := &l.shards[ps.shardID]
					sh.mu.RLock()
					require.False(t, sh.unavailable)
					sh.mu.RUnlock()
				}
			}
		}
		require.Equal(t, "1", get(t, ps.nonOwner, "a"))
	})
}
