package linear

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// keyRoles identifies the members of a test cluster by their role for one key.
type keyRoles struct {
	*testCluster
	name                       protocol.CacheKey
	shardID                    int // shard that contains the key
	primary, replica, nonOwner *Caches
}

func rolesOf(t *testing.T, cs *testCluster) keyRoles {
	name := protocol.CacheKey{Cache: "c", Key: "a"}
	ps := keyRoles{testCluster: cs, name: name, shardID: shardOf(name)}
	for _, l := range cs.all() {
		switch p := l.placement.Load(); {
		case p.isPrimary(l.Incarnation, ps.shardID):
			ps.primary = l
		case p.current().view.Owns(l.Incarnation, ps.shardID):
			ps.replica = l
		default:
			ps.nonOwner = l
		}
	}
	require.NotNil(t, ps.nonOwner)
	return ps
}

func slowLoader(duration time.Duration, loads *atomic.Int64) Loader {
	return func(context.Context) (protocol.LinearEntry, error) {
		loads.Add(1)
		time.Sleep(duration)
		return protocol.LinearEntry{Value: []byte("v")}, nil
	}
}

// TestLoadWhileReplicaIsSyncing checks that callers keep waiting for a slow
// load while one of the key's replicas is still syncing the shard.
func TestLoadWhileReplicaIsSyncing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		sh := &ps.replica.shards[ps.shardID]
		sh.mu.Lock()
		sh.synced = false
		sh.mu.Unlock()
		var loads atomic.Int64
		var gets sync.WaitGroup
		for _, l := range []*Caches{ps.primary, ps.nonOwner} {
			gets.Go(func() {
				got, err := l.Get(t.Context(), ps.name, slowLoader(8*time.Second, &loads))
				require.NoError(t, err)
				require.Equal(t, "v", string(got.Value))
			})
			time.Sleep(100 * time.Millisecond)
		}
		gets.Wait()
		require.EqualValues(t, 1, loads.Load())
	})
}

// TestDelayedFindDoesNotRevalidateLoad delivers a duplicate read request while
// its load is running and after a Delete. The loaded value must not be stored.
func TestDelayedFindDoesNotRevalidateLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, ps := t.Context(), rolesOf(t, newTestCluster(t, 4))
		q := &protocol.LinearGet{
			CacheKey:    ps.name,
			Epoch:       ps.primary.placement.Load().epochNumber(),
			PrimaryOnly: true,
			LoadID:      newID(),
		}
		a := ps.primary.serveRead(ctx, q)
		require.EqualValues(t, protocol.ResponseLoad, a.Kind)
		_, err := ps.nonOwner.runLoad(ctx, ps.name, a.Entry.OpID, func(context.Context) (protocol.LinearEntry, error) {
			_, err := ps.replica.Change(
				ctx,
				&protocol.LinearWrite{
					LinearEntry: protocol.LinearEntry{CacheKey: ps.name, Flags: protocol.FlagTombstone},
				},
			)
			ps.primary.serveRead(ctx, q)
			return protocol.LinearEntry{Value: []byte("old")}, err
		}, true)
		require.NoError(t, err)
		got, err := ps.nonOwner.Get(ctx, ps.name, nil)
		require.NoError(t, err)
		require.False(t, got.Found)
	})
}

// TestMissWithUnresponsiveReplica checks that an unresponsive replica does not
// delay the load of a missing key.
func TestMissWithUnresponsiveReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		ps.delay.Store(new(func(from, to uint64, _ uint8) time.Duration {
			if from == ps.nonOwner.Incarnation && to == ps.replica.Incarnation {
				return time.Hour
			}
			return 0
		}))
		var loads atomic.Int64
		for range 10 {
			start := time.Now()
			_, err := ps.nonOwner.Get(t.Context(), ps.name, func(context.Context) (protocol.LinearEntry, error) {
				loads.Add(1)
				return protocol.LinearEntry{Flags: protocol.FlagTransient, Value: []byte("v")}, nil
			})
			require.NoError(t, err)
			require.Less(t, time.Since(start), 50*time.Millisecond)
		}
		require.EqualValues(t, 10, loads.Load())
	})
}

// TestSingleLoadDuringSlowReplication checks that no second load starts while
// the first loaded value is still being replicated.
func TestSingleLoadDuringSlowReplication(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		replicatedAt := time.Now().Add(1500 * time.Millisecond)
		ps.delay.Store(new(func(from, _ uint64, op uint8) time.Duration {
			if from == ps.primary.Incarnation && op == protocol.OpReplicate {
				return max(time.Until(replicatedAt), 0)
			}
			return 0
		}))
		var loads atomic.Int64
		var gets sync.WaitGroup
		for _, l := range ps.all() {
			gets.Go(func() {
				_, err := l.Get(t.Context(), ps.name, slowLoader(50*time.Millisecond, &loads))
				require.NoError(t, err)
			})
		}
		gets.Wait()
		require.EqualValues(t, 1, loads.Load())
	})
}

// TestHedgeTimerStops checks that the hedge timer of a slow read stops firing
// once the read has returned.
func TestHedgeTimerStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		var checks atomic.Int64
		ps.hedgeDelay.Store(new(func(time.Time) time.Duration {
			checks.Add(1)
			return 5 * time.Millisecond
		}))
		ps.delay.Store(new(func(_, _ uint64, op uint8) time.Duration {
			if op == protocol.OpLinearGet {
				return 20 * time.Millisecond
			}
			return 0
		}))
		_, err := ps.nonOwner.Get(t.Context(), ps.name, nil)
		require.NoError(t, err)
		before := checks.Load()
		time.Sleep(time.Minute)
		require.Equal(t, before, checks.Load())
	})
}

// TestReadFindsTheFastOwner checks that a read reaches the only fast owner while
// the other owners keep sending data and the hedge budget is exhausted.
func TestReadFindsTheFastOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4, func(c *grouptest.Cluster) { c.ReplicationFactor = 3 }))
		ps.neverSilent.Store(true)
		ps.hedgeDelay.Store(new(func(time.Time) time.Duration { return time.Hour }))
		ps.delay.Store(new(func(_, to uint64, op uint8) time.Duration {
			if op == protocol.OpLinearGet && to != ps.primary.Incarnation {
				return time.Hour
			}
			return 0
		}))
		for range 20 { // The first owner is chosen at random.
			start := time.Now()
			_, err := ps.nonOwner.Get(t.Context(), ps.name, nil)
			require.NoError(t, err)
			require.Less(t, time.Since(start), 3*callTimeout)
		}
	})
}

// TestReadTimesOutWhileOwnersSendData checks that owners that keep sending data
// without responding cannot extend a read indefinitely.
func TestReadTimesOutWhileOwnersSendData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		ps.neverSilent.Store(true)
		ps.delay.Store(new(func(_, _ uint64, op uint8) time.Duration {
			if op == protocol.OpLinearGet {
				return time.Minute
			}
			return 0
		}))
		start := time.Now()
		_, err := ps.nonOwner.Get(t.Context(), ps.name, nil)
		require.ErrorIs(t, err, protocol.ErrUnavailable)
		require.NotErrorIs(t, err, context.Canceled)
		require.Less(t, time.Since(start), 2*ps.nonOwner.Timeout+callTimeout)
	})
}

// TestLoadAcrossEpochs checks that a long load restarts at most once when a
// member dies, no matter how many epochs it takes to remove the member.
func TestLoadAcrossEpochs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		ps := rolesOf(t, cs)
		var loads atomic.Int64
		var gets sync.WaitGroup
		for i := range 10 {
			gets.Go(func() {
				got, err := []*Caches{ps.primary, ps.replica}[i%2].Get(
					t.Context(),
					ps.name,
					slowLoader(8*time.Second, &loads),
				)
				require.NoError(t, err)
				require.Equal(t, "v", string(got.Value))
			})
		}
		time.Sleep(time.Second)
		for _, m := range cs.Alive() {
			if cs.of[m] == ps.nonOwner {
				cs.Kill(m)
			}
		}
		cs.UpdateViews()
		gets.Wait()
		require.LessOrEqual(t, loads.Load(), int64(2))
	})
}

// TestLoadStaysValidOnlyOnAnUnchangedPrimary checks that a new epoch invalidates
// a load exactly when the key gets another primary.
func TestLoadStaysValidOnlyOnAnUnchangedPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 1)
		l := cs.all()[0]
		keys := make([]protocol.CacheKey, 40)
		for i := range keys {
			keys[i] = protocol.CacheKey{Cache: "c", Key: fmt.Sprint(i)}
			get := &protocol.LinearGet{CacheKey: keys[i], Epoch: l.placement.Load().epochNumber(), LoadID: newID()}
			require.Equal(t, protocol.ResponseLoad, l.serveRead(t.Context(), get).Kind)
			sh := &l.shards[shardOf(keys[i])]
			sh.mu.Lock()
			sh.loadsByKey[keys[i]].deadline += time.Hour // so that the load does not expire
			sh.mu.Unlock()
		}
		cs.Start(&grouptest.Member{})
		cs.UpdateViews()
		time.Sleep(20 * time.Second)

		moved := 0
		for _, key := range keys {
			sh := &l.shards[shardOf(key)]
			sh.mu.Lock()
			valid := sh.loadsByKey[key] != nil
			sh.mu.Unlock()
			require.Equal(t, l.placement.Load().isPrimary(l.Incarnation, shardOf(key)), valid, key)
			if !valid {
				moved++
			}
		}
		require.Positive(t, moved)
		require.Less(t, moved, len(keys))
	})
}

// TestSlowReplicationOfALargeValue checks that a write whose replication takes
// longer than Config.Timeout succeeds, and that its value is sent only once.
func TestSlowReplicationOfALargeValue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		value := strings.Repeat("v", 256<<10)
		replicated := time.Now().Add(9 * time.Second)
		var uploads atomic.Int64
		ps.neverSilent.Store(true)
		ps.onRequest.Store(new(func(req mux.Request) {
			if req.Op == protocol.OpLinearWrite && len(req.Body) > len(value) {
				uploads.Add(1)
				time.Sleep(2 * time.Second)
			}
		}))
		ps.delay.Store(new(func(_, _ uint64, op uint8) time.Duration {
			if op == protocol.OpReplicate {
				return max(time.Until(replicated), 0)
			}
			return 0
		}))
		_, err := ps.nonOwner.Change(t.Context(), set(ps.name.Key, value))
		require.NoError(t, err)
		require.EqualValues(t, 1, uploads.Load())
	})
}

// TestPrimaryDiesWhileItIsPolled checks that the next primary does not execute
// a poll, which has no value, and that the coordinator sends the value again.
func TestPrimaryDiesWhileItIsPolled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ps := rolesOf(t, newTestCluster(t, 4))
		// The primary accepts the write, but no other owner receives it.
		ps.CutLinks(func(from, to *grouptest.Member) bool {
			return from.Incarnation == ps.primary.Incarnation && to.Incarnation != ps.nonOwner.Incarnation
		})
		time.AfterFunc(2*progressInterval, func() { ps.kill(ps.primary) })
		_, err := ps.nonOwner.Change(t.Context(), set(ps.name.Key, "value"))
		require.NoError(t, err)
		got, err := ps.nonOwner.Get(t.Context(), ps.name, nil)
		require.NoError(t, err)
		require.Equal(t, "value", string(got.Value))
	})
}
