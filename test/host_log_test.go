package test

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestLogHandlerMayCallNodeMethods checks that a slog.Handler can call
// Node.Stats without deadlocking. The node must not log while holding a lock.
func TestLogHandlerMayCallNodeMethods(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var node atomic.Pointer[peercache.Node]
		var asked, round atomic.Int64
		cfg := clustertest.ListenAt(t, peercachetest.NewNetwork(), "10.0.0.1:7600", peercache.Config{
			Logger: slog.New(callbackHandler{slog.DiscardHandler, func(r slog.Record) {
				if n := node.Load(); n != nil && r.Message == "Discover failed" {
					n.Stats()
					asked.Add(1)
				}
			}}),
			Discover: func(context.Context) ([]string, error) { return nil, fmt.Errorf("failure %d", round.Add(1)) },
		})
		node.Store(clustertest.StartNode(t, cfg))
		time.Sleep(time.Minute)
		require.Positive(t, asked.Load())
		require.Len(t, node.Load().Members(), 1)
	})
}
