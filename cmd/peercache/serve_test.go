package main

import (
	"context"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/peercachetest"
)

// A client that never finishes its request must leave time for the handoff.
func TestSlowClientDoesNotPreventHandoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		var caches []*peercache.Cache[front.Item]
		for _, node := range c.Nodes {
			cache, err := peercache.New(node, "values", peercache.Options[front.Item]{})
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		values := map[string]front.Item{}
		for i := range 100 {
			values[fmt.Sprint(i)] = front.Item{Value: []byte("v")}
		}
		require.NoError(t, caches[0].SetMany(t.Context(), values))

		ln, err := c.Network.Listen("10.9.0.1:11211")
		require.NoError(t, err)
		server := &front.Server{Cache: caches[0], Insecure: true}
		go server.Serve(ln)
		conn, err := c.Network.DialContext(t.Context(), "tcp", "10.9.0.1:11211")
		require.NoError(t, err)
		defer conn.Close()
		trickled := make(chan struct{})
		go func() {
			defer close(trickled)
			for _, err := io.WriteString(conn, "set key 0 0 1000000\r\n"); err == nil; {
				time.Sleep(time.Second)
				_, err = conn.Write(make([]byte, 10_000))
			}
		}()
		time.Sleep(2 * time.Second)

		require.ErrorIs(t, leave(server, c.Nodes[0]), context.DeadlineExceeded)
		count, err := caches[1].Len(t.Context())
		require.NoError(t, err)
		require.Equal(t, len(values), count)
		<-trickled
	})
}
