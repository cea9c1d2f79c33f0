package write

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// A stalledWrites is a cluster in which the writes of a key wait for a paused replica. When that
// replica is declared dead, its successor rejects the writes because of a GC watermark.
type stalledWrites struct {
	*peercachetest.Cluster
	all     []*peercache.Cache[string]
	key     string // node 0 is its primary, and node 1 is the paused replica
	results []chan error
}

// forEachReplicationFactor runs test with a new cluster for two and for three copies.
func forEachReplicationFactor(t *testing.T, test func(*testing.T, *stalledWrites)) {
	for _, copies := range []int{2, 3} {
		t.Run(fmt.Sprint(copies, " copies"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, copies+1, func(_ int, cfg *peercache.Config) {
					cfg.ReplicationFactor = copies
				})
				clustertest.WaitGracePeriod(c)
				s := &stalledWrites{
					Cluster: c,
					all:     clustertest.NewCaches(t, c, peercache.Options[string]{}),
					key:     clustertest.KeyOf(c, clustertest.UpTo(copies)...),
				}
				c.Pause(1)
				test(t, s)
			})
		})
	}
}

// start starts a write, and returns when the primary has applied it.
func (s *stalledWrites) start(write func(context.Context) error) {
	result := make(chan error, 1)
	s.results = append(s.results, result)
	go func() { result <- write(context.Background()) }()
	time.Sleep(10 * time.Millisecond)
}

// refuseAllTransfers makes all members refuse to send shards until allow is called.
func refuseAllTransfers(c *peercachetest.Cluster) (allow func()) {
	synctest.Wait()
	var allowed atomic.Bool
	for _, node := range c.Nodes {
		n := clustertest.InternalsOf(node)
		serve := n.Peers.Inbound.Handler().Serve
		n.ReplaceServe(func(
			ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
		) mux.Reply {
			if req.Op == protocol.OpSync && !allowed.Load() {
				return mux.Reply{Code: protocol.ReplyNotOwner}
			}
			return serve(ctx, from, req, progress)
		})
	}
	return func() { allowed.Store(true) }
}

// successor returns the member that replaces the paused replica.
func (s *stalledWrites) successor() clustertest.Internals {
	return clustertest.InternalsOf(s.Nodes[len(s.Nodes)-1])
}

// finish gives the successor its watermark, and waits until all writes have succeeded. No shard
// is transferred until then, so the writes are the first entries of the key to reach the successor.
func (s *stalledWrites) finish(t *testing.T) {
	allowTransfers := refuseAllTransfers(s.Cluster)
	defer allowTransfers()
	// Raise the watermark at every poll. The writes may arrive before the successor's view changes,
	// but a member discards the watermarks of a shard that it does not own. After the view has
	// changed, the slow link delays the writes until the next poll.
	last := len(s.Nodes) - 1
	s.Network.Delay(s.Host(0), s.Host(last), 100*time.Millisecond)
	s.WaitFor("node 1 is declared dead", 5*time.Second, func() bool {
		s.successor().RaiseGCWatermark("things", s.key)
		return len(s.Nodes[last].Members()) == last
	})
	for _, result := range s.results {
		require.NoError(t, <-result)
	}
}

// requireValue checks the key on the members that are not paused. An empty value stands for a miss.
func (s *stalledWrites) requireValue(t *testing.T, want string) {
	for i, cache := range s.all {
		if i == 1 {
			continue
		}
		got, err := cache.Get(t.Context(), s.key)
		if want == "" {
			assert.ErrorIs(t, err, peercache.ErrNotFound, "node %d", i)
		}
		assert.Equal(t, want, got, "node %d: %v", i, err)
	}
}

func (s *stalledWrites) set(node int, value string, opts ...peercache.SetOption) {
	s.start(func(ctx context.Context) error { return s.all[node].Set(ctx, s.key, value, opts...) })
}

func TestRejectedWriteReachesSuccessor(t *testing.T) {
	forEachReplicationFactor(t, func(t *testing.T, s *stalledWrites) {
		s.set(0, "first")
		s.finish(t)
		_, isStored := s.successor().Peek("things", s.key)
		require.True(t, isStored)
		s.requireValue(t, "first")
	})
}

func TestRejectedWriteDoesNotReplaceLaterWrite(t *testing.T) {
	forEachReplicationFactor(t, func(t *testing.T, s *stalledWrites) {
		// The rejections arrive in any order, so several writes precede the last.
		for i := range 8 {
			s.set(0, fmt.Sprint(i))
		}
		s.start(func(ctx context.Context) error { return s.all[2].SetMany(ctx, map[string]string{s.key: "batch"}) })
		s.set(0, "last")
		s.finish(t)
		s.requireValue(t, "last")
	})
}

func TestRejectedWriteStaysReplacedAfterEviction(t *testing.T) {
	forEachReplicationFactor(t, func(t *testing.T, s *stalledWrites) {
		s.set(0, "first")
		s.start(func(ctx context.Context) error { return s.all[2].SetMany(ctx, map[string]string{s.key: "batch"}) })
		s.set(0, "last")
		for _, i := range clustertest.OwnersOf(s.Cluster, s.key) {
			if i != 1 {
				clustertest.InternalsOf(s.Nodes[i]).Evict("things", s.key)
			}
		}
		s.finish(t)
		s.requireValue(t, "")
	})
}

func TestRejectedWritesDoNotReplaceLoadedValue(t *testing.T) {
	forEachReplicationFactor(t, func(t *testing.T, s *stalledWrites) {
		s.set(0, "first")
		s.start(func(ctx context.Context) error { return s.all[0].Delete(ctx, s.key) })
		load := func(context.Context) (string, error) { return "loaded", nil }
		got, err := s.all[0].GetOrLoad(t.Context(), s.key, load)
		require.NoError(t, err)
		require.Equal(t, "loaded", got)
		s.finish(t)
		clustertest.RequireAll(t, s.key, "loaded", s.all[0])
	})
}

// newSlowPair returns two members, and count keys whose primary is node 0. Requests to node 1 take
// 80 ms.
func newSlowPair(t *testing.T, count int) (c *peercachetest.Cluster, primary *peercache.Cache[string], keys []string) {
	c = peercachetest.NewCluster(t, 2)
	clustertest.WaitGracePeriod(c)
	primary = clustertest.NewCaches(t, c, peercache.Options[string]{})[0]
	c.Network.Delay(c.Host(0), c.Host(1), 80*time.Millisecond)
	return c, primary, clustertest.KeysOf(c, count, 0, 1)
}

// A write that a failed write has replaced succeeds only if the replica has received one of them.
func TestRejectedWriteNeedsReplacement(t *testing.T) {
	for name, test := range map[string]struct {
		keys      int
		isEvicted bool // whether the replica has received and evicted the second write
		want      error
	}{
		"one key": {1, false, peercache.ErrPartialWrite},
		"batch":   {2, false, peercache.ErrPartialWrite},
		"evicted": {1, true, nil},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, cache, keys := newSlowPair(t, test.keys)
				allowTransfers := refuseAllTransfers(c)
				defer allowTransfers()
				values := make(map[string]string)
				for _, key := range keys {
					values[key] = "first"
				}
				first := make(chan error, 1)
				go func() { first <- cache.SetMany(t.Context(), values) }()
				time.Sleep(10 * time.Millisecond)
				ctx, cancel := context.WithTimeout(t.Context(), 30*time.Millisecond)
				defer cancel()
				require.ErrorIs(t, cache.Set(ctx, keys[0], "second"), peercache.ErrPartialWrite)

				replica := clustertest.InternalsOf(c.Nodes[1])
				for _, key := range keys {
					if test.isEvicted {
						second, _ := clustertest.InternalsOf(c.Nodes[0]).Peek("things", key)
						replica.Store.Supersede(replica.Namespace("things"), key, second.Order)
					} else {
						replica.RaiseGCWatermark("things", key)
					}
				}
				require.ErrorIs(t, <-first, test.want)
			})
		})
	}
}

// Each batch replaces one write of the previous batch, and the replica rejects all writes.
func TestRejectedBatchesDoNotWaitForEachOther(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c, cache, keys := newSlowPair(t, 16)
		var writers sync.WaitGroup
		for i := range len(keys) - 1 {
			writers.Go(func() {
				assert.NoError(t, cache.SetMany(t.Context(), map[string]string{keys[i]: "later", keys[i+1]: "earlier"}))
			})
			time.Sleep(time.Millisecond)
		}
		time.Sleep(10 * time.Millisecond)
		for _, key := range keys {
			clustertest.InternalsOf(c.Nodes[1]).RaiseGCWatermark("things", key)
		}
		writers.Wait()
		for _, key := range keys[:len(keys)-1] {
			clustertest.RequireAll(t, key, "later", cache)
		}
	})
}

// A replica rejects a Delete, which the primary does not send again because it has loaded the key
// since. The replica's own load began before the Delete, and must not serve a later read.
func TestRejectedWriteInvalidatesLoadOnReplica(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		clustertest.WaitGracePeriod(c)
		var isChanged atomic.Bool
		release := make(chan struct{})
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) {
				if isChanged.Load() {
					return "new", nil
				}
				<-release
				return "old", nil
			},
		})
		key := clustertest.KeyOf(c, 0, 1)
		var readers sync.WaitGroup
		defer readers.Wait()
		read := func(node int) { readers.Go(func() { _, _ = all[node].Get(t.Context(), key) }) }

		c.Pause(0) // The replica loads the key, because the primary is silent.
		read(1)
		time.Sleep(1300 * time.Millisecond)
		c.Resume(0)
		time.Sleep(1500 * time.Millisecond)

		isChanged.Store(true)
		c.Network.Delay(c.Host(0), c.Host(1), 50*time.Millisecond)
		deleted := make(chan error, 1)
		go func() { deleted <- all[0].Delete(t.Context(), key) }()
		time.Sleep(10 * time.Millisecond)
		clustertest.InternalsOf(c.Nodes[1]).RaiseGCWatermark("things", key)
		read(0)
		assert.NoError(t, <-deleted)

		c.Kill(0)
		time.AfterFunc(2*time.Second, func() { close(release) })
		clustertest.RequireAll(t, key, "new", all[1])
	})
}
