package network

import (
	"context"
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/snapshot"
)

// unknownField is an optional field that no release has defined.
const unknownField wire.Extensions = "\x7f\x03new"

// TestEntryKeepsUnknownFields follows an entry through a write request,
// replication, a shard transfer and a snapshot.
func TestEntryKeepsUnknownFields(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		requireEntry := func(n *peercache.Node, key string) {
			t.Helper()
			e, _ := clustertest.InternalsOf(n).Peek("c", key)
			require.Equal(t, unknownField, e.Extensions())
			require.Equal(t, protocol.TagsOf(7), e.Tags())
			value, _, err := clustertest.NewStore(t, n, "c").Lookup(t.Context(), key)
			require.NoError(t, err)
			require.Equal(t, "value", value)
		}
		c := peercachetest.NewCluster(t, 2)
		client := clustertest.InternalsOf(clustertest.NewStore(t, c.StartClient(), "c").Node())
		w := replication.NewWrite(protocol.Write{
			Key: "k", CodecID: codec.StringID, Value: []byte("value"),
			Tags: protocol.TagsOf(7), Extensions: unknownField,
		})
		client.Writer.Write(t.Context(), client.Namespace("c"), w.AsBatch())
		require.NoError(t, w.Err)
		requireEntry(c.Nodes[0], "k")
		requireEntry(c.Nodes[1], "k")

		require.NoError(t, c.Start(2).WaitReady(t.Context()))
		c.Shutdown(0)
		c.Shutdown(1)
		requireEntry(c.Nodes[2], "k")

		file, _ := clustertest.Snapshot(t, c.Nodes[2], snapshot.Options{})
		restored := peercachetest.NewCluster(t, 1).Nodes[0]
		clustertest.Restore(t, restored, file, snapshot.RestoreOptions{})
		requireEntry(restored, "k")
	})
}

// TestPlainWritesKeepUnknownFields covers the writes that need no other metadata: a
// value without a TTL or tags, and a deletion.
func TestPlainWritesKeepUnknownFields(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		from := clustertest.InternalsOf(clustertest.NewStore(t, c.Nodes[0], "c").Node())
		for _, flags := range []uint8{0, protocol.FlagTombstone} {
			w := replication.NewWrite(protocol.Write{Key: "k", Flags: flags, Extensions: unknownField})
			from.Writer.Write(t.Context(), from.Namespace("c"), w.AsBatch())
			require.NoError(t, w.Err)
			for _, n := range c.Nodes {
				e, _ := clustertest.InternalsOf(n).Peek("c", "k")
				require.Equal(t, flags, e.Flags&protocol.FlagTombstone)
				require.Equal(t, unknownField, e.Extensions())
				require.Empty(t, e.Value)
			}
		}
	})
}

// TestRelaysKeepUnknownFields sends a request and its reply through two relays.
func TestRelaysKeepUnknownFields(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const opEcho = 200
		c := peercachetest.NewCluster(t, 1)
		to := clustertest.InternalsOf(c.Nodes[0])
		serve := to.Peers.Inbound.Handler().Serve
		to.ReplaceServe(func(
			ctx context.Context, from mux.Identity, req mux.Request, p func(mux.Reply) bool,
		) mux.Reply {
			if req.Op == opEcho {
				return mux.Reply{Fields: wire.Fields{Extensions: req.Fields.Extensions}}
			}
			return serve(ctx, from, req, p)
		})
		c.StartTogether(1, 2, 3)
		c.WaitAgree()
		for _, link := range [][2]int{{0, 2}, {0, 3}, {1, 3}} {
			c.Network.Cut(c.Host(link[0]), c.Host(link[1]))
		}
		time.Sleep(10 * time.Second)
		req := mux.Request{Op: opEcho, Fields: wire.Fields{Extensions: unknownField}}
		reply, err := clustertest.InternalsOf(c.Nodes[3]).Peers.Call(t.Context(), to.Local.Self(), req, peer.Wait{})
		require.NoError(t, err)
		require.Equal(t, unknownField, reply.Fields.Extensions)
	})
}

// TestIncompatibleSeedIsReported joins through a process that supports only the
// version before MinVersion.
func TestIncompatibleSeedIsReported(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const old, seed = protocol.MinVersion - 1, "10.9.0.1:7600"
		nw := peercachetest.NewNetwork()
		ln, err := nw.Host("10.9.0.1").Listen(seed)
		require.NoError(t, err)
		defer ln.Close()
		clustertest.AfterUpgrade(func(conn net.Conn) {
			mux.ServerHandshake(conn, time.Time{}, mux.Local{MinVersion: old, MaxVersion: old}, nil)
		})(t, ln)
		var log clustertest.LogRecorder
		cfg := peercache.Config{Join: []string{seed}, Logger: log.Logger()}
		n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.9.0.2:7600", cfg))
		time.Sleep(5 * time.Second)

		ranges := fmt.Sprintf("peer supports versions %d to %[1]d, this node supports %v", old, protocol.Supported())
		require.Len(t, n.Members(), 1)
		require.Len(t, log.Matching("ERROR", "incompatible protocol version", ranges), 1)
		require.Equal(t, protocol.MaxVersion, n.Stats().ProtocolVersion)
		require.Equal(t, []string{"10.9.0.1: " + ranges}, n.Stats().IncompatiblePeers)
		r := n.Report(t.Context(), report.Options{})
		require.Equal(t, report.Alarm, r.Problems[0].Severity)
		require.Contains(t, r.Problems[0].What, ranges)

		ln.Close()
		time.Sleep(2 * time.Minute)
		require.Empty(t, n.Stats().IncompatiblePeers)
	})
}
