package linear

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// TestOrphanedCopy checks that a shard that has passed through owners that never
// received it is restored from the most recent orphaned copy.
func TestOrphanedCopy(t *testing.T) {
	for name, orphanedAt := range map[string][2]uint64{"own copy": {3, 2}, "remote copy": {2, 3}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cs := newTestCluster(t, 2)
				cs.Await(5*time.Second, "all shards are synced", cs.allSynced)
				primary, replica := cs.owners("k")
				q := set("k", "latest")
				_, err := primary.Change(t.Context(), q)
				require.NoError(t, err)
				time.Sleep(time.Second)
				// Both members have lost the shard, and regained it in later epochs.
				for i, l := range []*Caches{primary, replica} {
					sh := &l.shards[shardOf(q.CacheKey)]
					sh.mu.Lock()
					if orphanedAt[i] == 2 { // The older copy lacks the write.
						l.drop(sh, sh.entries[q.CacheKey])
					}
					l.releaseShard(sh, orphanedAt[i])
					sh.since = uint64(5 + i)
					sh.mu.Unlock()
				}
				primary.syncAll(t.Context())
				require.Zero(t, primary.LostShards())
				require.Equal(t, "latest", get(t, primary, "k"))
			})
		})
	}
}

// An orphan is usable unless all write replicas of a later epoch have lost their data.
func TestOrphanOlderThanDeadPrimary(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		self, other := g.Current().Members[0], newMember(g)
		other.Name, other.Addr = "other", "other:1"
		later := withNextEpoch(withNextEpoch(withNextEpoch(g, other), self, other), self)
		usable := func(orphanedAt uint64) bool {
			return l.useOrphan(t.Context(), newPlacement(later, nil), &shardTransfer{
				lost: true, orphan: ring.Member{Incarnation: 7}, orphanedAt: orphanedAt,
			})
		}
		require.True(t, usable(other.Since))
		later.Expired = []protocol.Expiry{{Incarnation: other.Incarnation, Epoch: other.Since + 1, Returned: true}}
		require.False(t, usable(other.Since), "the only owner has discarded its data")
		later.Expired = nil
		l.Group.ObserveError(other.Member, &mux.HandshakeError{Code: mux.RefusedIncarnation})
		require.False(t, usable(other.Since))
		require.True(t, usable(other.Since+1), "one of two owners has survived")
		later.Former = []ring.Member{other.Member}
		require.False(t, usable(other.Since+1), "a former member may have been the only owner")
	})
}

// A write that only an unsynced replica of a dead primary has is merged into the orphan.
func TestFragmentCompletesOrphan(t *testing.T) {
	for name, tc := range map[string]struct {
		epoch uint64 // epoch of the write in the fragment; the orphan ends before epoch 13
		flags uint8
		want  string
	}{
		"newer value":                  {13, 0, "fragment"},
		"newer tombstone":              {13, protocol.FlagTombstone, ""},
		"value from before the orphan": {12, 0, "orphan"},
	} {
		for holder := range 2 {
			t.Run(fmt.Sprint(name, " on member ", holder), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cs := newTestCluster(t, 2)
					cs.Await(5*time.Second, "all shards are synced", cs.allSynced)
					primary, replica := cs.owners("k")
					q := set("k", "orphan")
					_, err := primary.Change(t.Context(), q)
					require.NoError(t, err)
					time.Sleep(time.Second)
					for i, l := range []*Caches{primary, replica} {
						sh := &l.shards[shardOf(q.CacheKey)]
						sh.mu.Lock()
						l.releaseShard(sh, 13)
						if i == holder {
							e := set("k", "fragment").LinearEntry
							e.Stamp.Epoch, e.Flags = tc.epoch, tc.flags
							l.put(sh, fromWire(e, l.Clock.Elapsed()))
							l.releaseShard(sh, 14)
						}
						sh.since = uint64(15 + i)
						sh.mu.Unlock()
					}
					primary.syncAll(t.Context())
					require.Equal(t, tc.want, get(t, primary, "k"))
				})
			})
		}
	}
}

// A member discards the data that the group has given up, even if the state still has
// the epoch of that data.
func TestExpiredMemberDiscardsOrphans(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		removed := withNextEpoch(g, newMember(g))
		l.Adopt(removed)
		require.NotZero(t, l.bytes.Load())
		expired := withNextEpoch(removed, newMember(g))
		expired.Expired = []protocol.Expiry{{Incarnation: l.Incarnation, Epoch: expired.Current().Number}}
		l.Adopt(expired)
		require.Zero(t, l.bytes.Load())
	})
}

// TestFormerMembersAreSources checks that a shard is also requested from the
// members of epochs that the state no longer contains.
func TestFormerMembersAreSources(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		synctest.Wait()
		later := *g
		later.Former = []ring.Member{{Incarnation: 7}}
		sh := &l.shards[0]
		sh.mu.Lock()
		sh.synced = false
		sh.mu.Unlock()
		require.Equal(t, later.Former, l.unsyncedShards(newPlacement(&later, nil))[0].sources)
	})
}
