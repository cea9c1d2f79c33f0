package network

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A greedyClient sends small requests for large amounts of data and never reads
// the replies.
type greedyClient struct {
	name    string
	purpose mux.Purpose
	size    int // size of each value, in bytes
	times   int // number of requests per connection
	body    func() (op uint8, body []byte)
}

var greedyClients = []greedyClient{
	{"large values", mux.PurposeBulk, 8 << 20, 80, func() (uint8, []byte) { return encodeGet(false, "files", "0") }},
	{
		"lookups of large values",
		mux.PurposeCalls,
		8 << 20,
		80,
		func() (uint8, []byte) { return encodeGet(true, "files", "0") },
	},
	{"batches of large values", mux.PurposeBulk, 1 << 20, 80, func() (uint8, []byte) {
		return encodeGet(true, "files", "0", "1", "2", "3", "4", "5", "6", "7")
	}},
	{"batches of many small values", mux.PurposeCalls, 100, 80, func() (uint8, []byte) {
		keys := make([]string, 6_000)
		for i := range keys {
			keys[i] = fmt.Sprint(i % 8)
		}
		return encodeGet(true, "files", keys...)
	}},
	{
		"single-frame values",
		mux.PurposeCalls,
		250 << 10,
		2000,
		func() (uint8, []byte) { return encodeGet(false, "files", "0") },
	},
	{
		"small values",
		mux.PurposeCalls,
		30 << 10,
		4000,
		func() (uint8, []byte) { return encodeGet(false, "files", "0") },
	},
}

// sendRequests performs the handshake on conn and sends all of the client's
// requests.
func (g *greedyClient) sendRequests(t testing.TB, conn net.Conn) {
	local := outsiderIdentity("")
	local.Self.Incarnation = incarnations.Add(1)
	_, err := mux.ClientHandshake(conn, time.Now().Add(clustertest.Timeout), local, g.purpose, 0)
	require.NoError(t, err)
	op, body := g.body()
	var requests []byte
	for i := range g.times {
		requests = append(
			requests,
			frame(wire.Header{Kind: wire.KindRequest, Code: op, Call: uint64(i + 1)}, string(body))...)
	}
	conn.Write(requests)
}

// fill creates a cache on n and stores eight values of g.size bytes in it.
func (g *greedyClient) fill(t testing.TB, n *peercache.Node) *peercache.Cache[[]byte] {
	t.Helper()
	files, err := peercache.New(n, "files", peercache.Options[[]byte]{})
	require.NoError(t, err)
	for i := range 8 {
		require.NoError(t, files.Set(t.Context(), fmt.Sprint(i), bytes.Repeat([]byte{byte(i)}, g.size)))
	}
	return files
}

// TestUnreadRepliesStayWithinBudget checks that clients that never read their
// replies do not exceed the node's reply budget or block other readers, and are
// eventually disconnected.
func TestUnreadRepliesStayWithinBudget(t *testing.T) {
	long.Test(t)
	for _, g := range greedyClients {
		t.Run(g.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				files := g.fill(t, c.Nodes[0])
				other, err := peercache.New(c.Nodes[1], "files", peercache.Options[[]byte]{})
				require.NoError(t, err)
				c.Network.SetBuffer(64 << 10)
				limit := clustertest.InternalsOf(c.Nodes[0]).InFlightLimit()
				for i := range 6 {
					conn := dialUpgraded(t, c.Network.Host(fmt.Sprintf("10.66.0.%d", i+1)).DialContext, c.Addr(0))
					g.sendRequests(t, conn)
				}
				for range 20 {
					time.Sleep(50 * time.Millisecond)
					require.LessOrEqual(t, clustertest.InternalsOf(c.Nodes[0]).SendingBytes(), limit)
				}
				require.Greater(
					t,
					clustertest.InternalsOf(c.Nodes[0]).SendingBytes(),
					limit/4,
					"the requests should use a good part of the budget",
				)

				ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
				defer cancel()
				for i := range 8 {
					for _, cache := range []*peercache.Cache[[]byte]{files, other} {
						got, err := cache.Get(ctx, fmt.Sprint(i))
						require.NoError(t, err)
						require.Len(t, got, g.size)
					}
				}
				// Allow time for requests that were queued until the first
				// connections timed out.
				time.Sleep(25 * time.Second)
				require.Zero(
					t,
					clustertest.InternalsOf(c.Nodes[0]).SendingBytes(),
					"the reply budget should be released",
				)
				_, all := clustertest.InternalsOf(c.Nodes[0]).Inbound()
				require.LessOrEqual(t, all, 2*peer.MaxPerPeer, "the greedy clients should be disconnected")
			})
		})
	}
}

// TestUnreadRepliesUseBoundedMemory measures the heap while clients on real
// sockets do not read their replies. Without a reply budget, 10 KB of requests
// used 1.27 GiB.
func TestUnreadRepliesUseBoundedMemory(t *testing.T) {
	long.Test(t)
	g := greedyClients[0]
	n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", MaxBytes: 100 << 20})
	g.fill(t, n)
	before := clustertest.HeapInUse()
	for range 6 {
		g.sendRequests(t, dialUpgraded(t, new(net.Dialer).DialContext, n.Addr()))
	}
	clustertest.Eventually(t, "the reply budget is mostly used", func() bool {
		return clustertest.InternalsOf(n).SendingBytes() > clustertest.InternalsOf(n).InFlightLimit()*3/4
	})
	held := clustertest.HeapInUse() - before
	t.Logf("%d MiB are held", held>>20)
	require.Less(t, held, int64(clustertest.InternalsOf(n).InFlightLimit()+32<<20))
}

// TestLargeRepliesAreDelivered checks that the reply budget does not prevent
// large replies from reaching callers that do read them, and that the budget is
// released afterward.
func TestLargeRepliesAreDelivered(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const size, keys = 2 << 20, 18
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			cfg.MaxBytes = 200 << 20
			cfg.ReplicationFactor = 1
		})
		caches := make([]*peercache.Cache[[]byte], len(c.Nodes))
		names := make([]string, keys)
		for i, n := range c.Nodes {
			var err error
			caches[i], err = peercache.New(n, "files", peercache.Options[[]byte]{})
			require.NoError(t, err)
		}
		for i := range names {
			names[i] = fmt.Sprint(i)
			require.NoError(t, caches[i%3].Set(t.Context(), names[i], bytes.Repeat([]byte{byte(i)}, size)))
		}
		c.Network.RateAll(64 << 20)
		var all sync.WaitGroup
		for _, cache := range caches {
			for range 2 {
				all.Go(func() {
					got, err := cache.GetMany(t.Context(), names)
					require.NoError(t, err)
					require.Len(t, got, keys)
				})
			}
		}
		all.Wait()
		synctest.Wait()
		for _, n := range c.Nodes {
			require.Zero(t, clustertest.InternalsOf(n).SendingBytes())
			require.Zero(t, clustertest.InternalsOf(n).ReceivingBytes())
		}
	})
}

// encodeGet returns the operation and body of a peer request for one or more
// keys. If lookup is true, the request does not load missing keys.
func encodeGet(lookup bool, cache string, keys ...string) (op uint8, body []byte) {
	if len(keys) == 1 {
		g := protocol.Get{Mode: protocol.GetLoad, Cache: cache, Key: keys[0]}
		if lookup {
			g.Mode = protocol.GetLookup
		}
		return protocol.OpGet, g.Append(nil)
	}
	g := protocol.GetMany{Load: !lookup, Cache: cache, Keys: keys}
	return protocol.OpGetMany, g.Append(nil)
}
