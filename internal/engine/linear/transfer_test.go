package linear

import (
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

// TestOrphanOlderThanDeadPrimary checks that an orphaned copy is not used if a
// dead member may have accepted later writes.
func TestOrphanOlderThanDeadPrimary(t *testing.T) {
	withSingleMember(t, func(t *testing.T, l *Caches, g *protocol.Group) {
		other := newMember(g)
		later := withNextEpoch(withNextEpoch(g, other), g.Current().Members[0])
		usable := func(orphanedAt uint64) bool {
			return l.useOrphan(newPlacement(later, nil), &shardTransfer{
				lost: true, orphan: ring.Member{Incarnation: 7}, orphanedAt: orphanedAt,
			})
		}
		require.True(t, usable(other.Since))
		l.Group.ObserveError(other.Member, &mux.HandshakeError{Code: mux.RefusedIncarnation})
		require.False(t, usable(other.Since))
		require.True(t, usable(other.Since+1), "the copy is newer than the dead primary")
		later.Former = []ring.Member{other.Member}
		require.False(t, usable(other.Since+1), "the epochs of a former member are unknown")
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
