package network

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// allowLargeValues configures a node to accept values of up to 64 MiB.
func allowLargeValues(i int, cfg *peercache.Config) {
	cfg.MaxBytes = 512 << 20
	cfg.MaxValueBytes = 64 << 20
}

// TestLargeValuesWithRaisedLimit checks that values above the default
// MaxValueBytes can be written, read, replicated, loaded, transferred to a
// joining node and handed off if the limit is raised.
func TestLargeValuesWithRaisedLimit(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const size, count = 18 << 20, 4
		c := peercachetest.NewCluster(t, 2, allowLargeValues)
		loads := 0
		opts := peercache.Options[string]{Load: func(context.Context, string) (string, error) {
			loads++
			return clustertest.LargeValue(size, 77), nil
		}}
		all := clustertest.NewCaches(t, c, opts)
		time.Sleep(2 * time.Second)
		synced := func() (bytes int64) {
			for _, n := range c.Running() {
				bytes += n.Stats().SyncBytes
			}
			return bytes
		}
		before := synced()
		values := make(map[string]string)
		var keys []string
		for i := range count {
			key := fmt.Sprint(i)
			keys = append(keys, key)
			values[key] = clustertest.LargeValue(size, uint64(i))
			start := time.Now()
			require.NoError(t, all[i%2].Set(t.Context(), key, values[key]))
			require.Less(t, time.Since(start), 100*time.Millisecond)
		}
		require.NoError(t, all[0].SetMany(t.Context(), values))
		require.NoError(t, all[1].SetMany(t.Context(), values))
		requireValues := func(all ...*peercache.Cache[string]) {
			t.Helper()
			for _, cache := range all {
				for key, value := range values {
					clustertest.RequireLarge(t, cache, key, value)
				}
				got, err := cache.GetMany(t.Context(), keys)
				require.NoError(t, err)
				require.Len(t, got, count)
				for key, value := range values {
					require.True(t, got[key] == value)
				}
			}
		}
		requireValues(all...)
		for _, cache := range all {
			clustertest.RequireLarge(t, cache, "loaded", clustertest.LargeValue(size, 77))
		}
		require.Equal(t, 1, loads)
		require.ErrorIs(t, all[0].Set(t.Context(), "0", clustertest.LargeValue(64<<20+1, 1)), peercache.ErrTooLarge)
		time.Sleep(10 * time.Second)
		require.Less(t, synced()-before, int64(1<<20), "no repair should be needed")

		c.Start(2)
		all = append(all, clustertest.NewCache(t, c.Nodes[2], opts))
		require.Less(t, c.WaitAgree(), 5*time.Second)
		requireValues(all...)
		require.Less(
			t,
			synced()-before,
			int64(2*(count+1)*size+1<<20),
			"each value should be transferred at most once per peer",
		)
		c.Shutdown(0)
		c.Kill(1)
		c.WaitAgree()
		requireValues(all[2])
		require.Equal(t, 1, loads)
	})
}

// TestSmallestValueLimitApplies checks that writes are limited by the smallest
// MaxValueBytes in the cluster, and that larger writes fail immediately on
// every node. Larger values written before the limit dropped must not block
// joins or leaves, and stay readable while an owner can store them.
func TestSmallestValueLimitApplies(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const size = 20 << 20
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			if i < 2 {
				allowLargeValues(i, cfg)
			}
		})
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range 5 {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(size, uint64(i))))
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint("small-", i), "small"))
		}
		c.Start(2)
		require.Less(t, c.WaitAgree(), 10*time.Second)
		all = append(all, clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{}))
		client := clustertest.NewCache(
			t,
			c.StartClient(func(cfg *peercache.Config) { allowLargeValues(0, cfg) }),
			peercache.Options[string]{},
		)
		require.NoError(t, client.Delete(t.Context(), "nothing"))
		for i := range 5 {
			key := fmt.Sprint(i)
			for _, cache := range append(all[:3:3], client) {
				start := time.Now()
				err := cache.Set(t.Context(), key, clustertest.LargeValue(16<<20+1, 99))
				require.ErrorIs(t, err, peercache.ErrTooLarge)
				require.Zero(t, time.Since(start))
				clustertest.RequireAll(t, "small-"+key, "small", cache)
				v, err := cache.Get(t.Context(), key)
				// If node 2 is the primary, the value may be missing, as if it
				// had been evicted.
				if clustertest.OwnersOf(c, key)[0] == 2 && err != nil {
					require.ErrorIs(t, err, peercache.ErrNotFound)
					continue
				}
				require.NoError(t, err)
				require.True(t, v == clustertest.LargeValue(size, uint64(i)))
			}
		}
		before := bytesSent(c)
		time.Sleep(10 * time.Second)
		require.Less(t, bytesSent(c)-before, int64(1<<20), "oversized values should not be requested repeatedly")
		for i := range 5 {
			require.NoError(t, client.Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(16<<20, 5)))
			clustertest.RequireLarge(t, all[2], fmt.Sprint(i), clustertest.LargeValue(16<<20, 5))
		}
		// Lowering MaxBytes lowers the value limit further.
		require.NoError(t, c.Nodes[1].SetMaxBytes(4<<20))
		time.Sleep(2 * time.Second)
		require.ErrorIs(t, client.Set(t.Context(), "1", clustertest.LargeValue(1<<20+1, 6)), peercache.ErrTooLarge)
		require.NoError(t, client.Set(t.Context(), "1", clustertest.LargeValue(1<<20, 6)))
		start := time.Now()
		c.Shutdown(0)
		require.Less(t, time.Since(start), 5*time.Second)
		c.WaitAgree()
	})
}

// TestLargeBatchesAreSplit checks that batch requests, replies and replication
// messages are split to fit the maximum body size, and that no value is sent
// twice.
func TestLargeBatchesAreSplit(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		time.Sleep(2 * time.Second)
		keys := clustertest.KeysOf(c, 14, 0, 1)
		values := map[string]string{
			keys[0]: clustertest.LargeValue(7<<20, 0),
			keys[1]: clustertest.LargeValue(15<<20, 1),
		}
		total := 22 << 20
		for i, key := range keys[2:] {
			values[key] = clustertest.LargeValue(3<<20, uint64(i+2))
			total += 3 << 20
		}
		for _, from := range []int{0, 2} {
			before := bytesSent(c)
			require.NoError(t, all[from].SetMany(t.Context(), values))
			require.Less(t, bytesSent(c)-before, int64((1+from/2)*total+1<<20))
		}
		for range 3 { // Repeat, because the order of the keys varies.
			before := bytesReceived(c.Nodes[2])
			got, err := all[2].GetMany(t.Context(), keys)
			require.NoError(t, err)
			require.Len(t, got, len(keys))
			for key, value := range values {
				require.True(t, got[key] == value)
			}
			require.Less(t, bytesReceived(c.Nodes[2])-before, int64(total+1<<20))
		}
		requests := all[0].Stats().ServerRequests
		many := make(map[string]string)
		for _, key := range clustertest.KeysOf(c, 4000, 0, 1) {
			many[key] = clustertest.LargeValue(10<<10, 3)
		}
		require.NoError(t, all[0].SetMany(t.Context(), many))
		keys = keys[:0]
		for key := range many {
			keys = append(keys, key)
		}
		got, err := all[2].GetMany(t.Context(), keys)
		require.NoError(t, err)
		require.Equal(t, many, got)
		require.Less(t, all[0].Stats().ServerRequests-requests, int64(10), "the keys should be fetched in batches")
	})
}

// startFakeMember adds a fake member to the cluster. It handles requests with
// serve and accepts bodies of up to limit bytes. It stops gossiping after it
// has joined, so it is declared dead a few seconds later.
func startFakeMember(
	t *testing.T,
	c *peercachetest.Cluster,
	incarnation uint64,
	limit int,
	serve func(req mux.Request) mux.Reply,
) {
	t.Helper()
	const addr = "10.66.0.1:7600"
	listener, err := c.Network.Host(addr).Listen(addr)
	require.NoError(t, err)
	local := outsiderIdentity("")
	local.Self.Incarnation = incarnation
	clustertest.AfterUpgrade(func(conn net.Conn) {
		if _, err := mux.ServerHandshake(conn, time.Time{}, local, nil); err != nil {
			return
		}
		m := mux.New(
			conn,
			mux.Options{
				MaxBody: func() int { return limit },
				Serve: func(_ context.Context, req mux.Request, _ func(mux.Reply) bool) mux.Reply {
					return serve(req)
				},
			},
		)
		<-m.Done()
		m.Close()
	})(t, listener)
	g, err := gossip.Start(gossip.Config{
		Name: fmt.Sprintf("%016x", incarnation),
		Meta: func() []byte {
			return encodeMeta(
				metaField(1, []byte(addr)...),
				metaField(7, byte(peercache.MemberActive)),
				metaField(2, []byte("odd")...),
			)
		},
		ParseAddr: func([]byte) (string, bool) { return addr, true },
		Link:      fakeLink{t, c.Network.Host("10.66.0.1").DialContext, local},
	})
	require.NoError(t, err)
	defer g.Close()
	require.NoError(t, g.Join(t.Context(), c.Addr(0)))
	clustertest.Eventually(
		t,
		"all nodes list the fake member",
		func() bool { return allList(c.Nodes, incarnation, true) },
	)
}

// TestPermanentRejectionsAreNotRetried checks that a write is sent only once to
// a replica that can never accept it. If the replica does not support the
// operation, cannot parse the request or panics, Set returns a
// PartialWriteError. If the value exceeds the replica's body limit, the write
// is sent without the value and succeeds.
func TestPermanentRejectionsAreNotRetried(t *testing.T) {
	long.Test(t)
	const opApply, replyMalformed, replyUnsupported = 7, 2, 3
	none := wire.AppendUvarint(nil, 0)
	for name, refusal := range map[string]struct {
		limit int
		serve func() mux.Reply
		fails bool
	}{
		"unknown":   {32 << 20, func() mux.Reply { return mux.Reply{Code: replyUnsupported} }, true},
		"malformed": {32 << 20, func() mux.Reply { return mux.Reply{Code: replyMalformed} }, true},
		"panic":     {32 << 20, func() mux.Reply { panic("odd") }, true},
		"too large": {1 << 20, func() mux.Reply { return mux.Reply{Body: none} }, false},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				var mu sync.Mutex
				asked := 0
				startFakeMember(t, c, 4711, refusal.limit, func(req mux.Request) mux.Reply {
					if req.Op != opApply {
						return mux.Reply{}
					}
					mu.Lock()
					defer mu.Unlock()
					asked++
					return refusal.serve()
				})
				start := time.Now()
				// Find a key whose primary is node 0 and that has the fake member
				// as a replica.
				key := ""
				for i := 0; key == ""; i++ {
					if owners := c.Nodes[0].Owners(
						"things",
						fmt.Sprint(i),
					); len(owners) == 3 &&
						owners[0].Incarnation == c.Nodes[0].Self().Incarnation {
						key = fmt.Sprint(i)
					}
				}
				err := all[0].Set(t.Context(), key, clustertest.LargeValue(2<<20, 1))
				require.Less(t, time.Since(start), time.Second)
				var partial *peercache.PartialWriteError
				if refusal.fails {
					require.ErrorAs(t, err, &partial)
					require.Equal(t, uint64(4711), partial.Missing[0].Incarnation)
				} else {
					require.NoError(t, err)
				}
				time.Sleep(500 * time.Millisecond)
				mu.Lock()
				require.Equal(t, 1, asked)
				mu.Unlock()
				clustertest.RequireLarge(t, all[1], key, clustertest.LargeValue(2<<20, 1))
				c.Network.Close()
			})
		})
	}
}
