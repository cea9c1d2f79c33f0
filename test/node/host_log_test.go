package node

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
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

// TestStoppingFlushesTheLog checks that a slow handler has received the node's
// records when the node has stopped.
func TestStoppingFlushesTheLog(t *testing.T) {
	for name, run := range map[string]func(*testing.T, peercache.Config){
		"Close": func(t *testing.T, cfg peercache.Config) { clustertest.StartNode(t, cfg).Close() },
		"Shutdown": func(t *testing.T, cfg peercache.Config) {
			require.NoError(t, clustertest.StartNode(t, cfg).Shutdown(t.Context()))
		},
		"failed Start": func(t *testing.T, cfg peercache.Config) {
			cfg.Insecure = true
			cfg.Name = strings.Repeat("n", 128)
			cfg.Zone = strings.Repeat("z", 64)
			cfg.Advertise = strings.Repeat("host.", 50) + "com:7600"
			require.Error(t, clustertest.Err(peercache.Start(t.Context(), cfg)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var handled atomic.Int64
				run(t, peercache.Config{Logger: slog.New(callbackHandler{slog.DiscardHandler, func(slog.Record) {
					time.Sleep(100 * time.Millisecond)
					handled.Add(1)
				}})})
				atStop := handled.Load()
				time.Sleep(time.Minute)
				require.Positive(t, atStop)
				require.Equal(t, atStop, handled.Load())
			})
		})
	}
}

func TestLogThatIsBlockedFromTheStart(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		blocked := callbackHandler{slog.DiscardHandler, func(slog.Record) { <-t.Context().Done() }}
		n := clustertest.StartNode(t, peercache.Config{Logger: slog.New(blocked)})
		synctest.Wait()
		for range 2000 {
			clustertest.InternalsOf(n).Local.Warn("filler")
		}
		require.GreaterOrEqual(t, n.Stats().LogRecordsDropped, uint64(2000-1024))
		start := time.Now()
		require.NoError(t, n.Shutdown(t.Context()))
		require.Equal(t, time.Second, time.Since(start))
	})
}
