package clients

import (
	"log/slog"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
)

// start starts a three-node cluster on loopback ports, with a front.Server on
// each node, and returns the servers' addresses.
func start(t *testing.T, password string) (addrs []string) {
	var join []string
	var nodes []*peercache.Node
	for range 3 {
		node, err := peercache.Start(
			t.Context(),
			peercache.Config{Listen: "127.0.0.1:0", Join: join, Logger: slog.New(slog.DiscardHandler)},
		)
		require.NoError(t, err)
		t.Cleanup(func() { node.Close() })
		join = append(join, node.Addr())
		nodes = append(nodes, node)
	}
	for _, node := range nodes {
		require.NoError(t, node.WaitMembers(t.Context(), len(nodes)))
		cache, err := peercache.New(node, "shared", peercache.Options[front.Item]{Codec: front.Codec{}})
		require.NoError(t, err)
		server := &front.Server{Cache: cache, Password: password, MaxValueBytes: 1 << 20}
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		go server.Serve(ln)
		t.Cleanup(func() { server.Close() })
		addrs = append(addrs, ln.Addr().String())
	}
	return addrs
}
