package components

import (
	"context"
	"fmt"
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

// successor returns the member that replaces the paused replica.
func (s *stalledWrites) successor() clustertest.Internals {
	return clustertest.InternalsOf(s.Nodes[len(s.Nodes)-1])
}

// finish gives the successor its watermark, and waits until all writes have succeeded. No shard
// is transferred until then, so the writes are the first entries of the key to reach the successor.
func (s *stalledWrites) finish(t *testing.T) {
	synctest.Wait()
	var finished atomic.Bool
	defer finished.Store(true)
	for _, node := range s.Nodes {
		n := clustertest.InternalsOf(node)
		serve := n.Peers.Inbound.Handler().Serve
		n.ReplaceServe(func(
			ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
		) mux.Reply {
			if req.Op == protocol.OpSync && !finished.Load() {
				return mux.Reply{Code: protocol.ReplyNotOwner}
			}
			return serve(ctx, from, req, progress)
		})
	}
	// A member discards the watermarks of a shard that it does not own, so the successor gets its
	// watermark after the view has changed, while the writes are on a slow link.
	last := len(s.Nodes) - 1
	s.Network.Delay(s.Host(0), s.Host(last), 100*time.Millisecond)
	s.WaitFor("node 1 is declared dead", 5*time.Second, func() bool { return len(s.Nodes[last].Members()) == last })
	s.successor().RaiseGCWatermark("things", s.key)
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
		got, err := s.all[0].GetOrLoad(t.Context(), s.key, func(context.Context) (string, error) { return "loaded", nil })
		require.NoError(t, err)
		require.Equal(t, "loaded", got)
		s.finish(t)
		clustertest.RequireAll(t, s.key, "loaded", s.all[0])
	})
}
