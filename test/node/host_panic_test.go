package node

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"runtime"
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

// abnormalExits lists the ways in which a function can exit without returning.
var abnormalExits = map[string]func(){"panic": func() { panic("test panic") }, "Goexit": runtime.Goexit}

func TestEventsContinueAfterPanicOrGoexit(t *testing.T) {
	for name, end := range abnormalExits {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var logs clustertest.LogRecorder
				var calls atomic.Int64
				clustertest.StartNode(t, peercache.Config{Logger: logs.Logger(), Events: &peercache.Events{
					MemberJoined:  func(peercache.Member) { calls.Add(1); end() },
					MemberChanged: func(_, _ peercache.Member) { calls.Add(1) },
					TableChanged:  func(peercache.TableChange) { calls.Add(1) },
				}})
				time.Sleep(time.Second)
				require.Greater(t, calls.Load(), int64(1))
				require.Len(t, logs.Matching("panic in a callback", "host_panic_test.go"), 1)
			})
		})
	}
}

func TestDialContextAndDiscoverPanicOrGoexit(t *testing.T) {
	for name, end := range abnormalExits {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var logs clustertest.LogRecorder
				cfg := clustertest.ListenAt(
					t,
					peercachetest.NewNetwork(),
					"10.0.0.1:7600",
					peercache.Config{Join: []string{"10.0.0.2:7600"}, Logger: logs.Logger()},
				)
				dial := cfg.DialContext
				cfg.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
					if address == "10.0.0.2:7600" {
						end()
					}
					return dial(ctx, network, address)
				}
				cfg.Discover = func(context.Context) ([]string, error) { end(); return nil, nil }
				n := clustertest.StartNode(t, cfg)
				time.Sleep(time.Minute)
				stats := n.Stats()
				var p *peercache.PanicError
				require.ErrorAs(t, stats.Seeds[0].Err, &p)
				require.ErrorAs(t, stats.DiscoverErr, &p)
				require.Len(t, logs.Matching("panic in a callback", "host_panic_test.go"), 1, "DialContext")
				require.Len(t, logs.Matching("Discover failed", "host_panic_test.go"), 1)
			})
		})
	}
}

// TestDialContextReturningNilIsAnError checks that a dial fails if DialContext
// returns a nil connection and a nil error.
func TestDialContextReturningNilIsAnError(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := clustertest.ListenAt(
			t,
			peercachetest.NewNetwork(),
			"10.0.0.1:7600",
			peercache.Config{Join: []string{"10.0.0.2:7600"}, Logger: slog.New(slog.DiscardHandler)},
		)
		cfg.DialContext = func(context.Context, string, string) (net.Conn, error) { return nil, nil }
		n := clustertest.StartNode(t, cfg)
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "10.0.0.2:7600: dialer returned a nil connection")
	})
}

// TestLoggerAndListenerPanicOrGoexit checks that a Logger or Listener that
// panics or calls runtime.Goexit does not crash the process.
func TestLoggerAndListenerPanicOrGoexit(t *testing.T) {
	for name, end := range abnormalExits {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
					cfg.Logger = slog.New(callbackHandler{slog.DiscardHandler, func(slog.Record) { end() }})
				})
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{
					Load: func(context.Context, string) (string, error) { return "v", nil },
				})
				for _, cache := range caches {
					v, err := cache.Get(t.Context(), "k")
					require.NoError(t, err)
					require.Equal(t, "v", v)
				}
			})
			synctest.Test(t, func(t *testing.T) {
				var logs clustertest.LogRecorder
				cfg := clustertest.ListenAt(
					t,
					peercachetest.NewNetwork(),
					"10.0.0.1:7600",
					peercache.Config{Logger: logs.Logger()},
				)
				cfg.Listener = panickingListener{cfg.Listener, end}
				clustertest.StartNode(t, cfg)
				synctest.Wait()
				require.Len(t, logs.Matching("stopped accepting peer connections", "host_panic_test.go"), 1)
			})
		})
	}
}

// A panickingListener is a listener whose Accept method calls end, which panics
// or exits the goroutine.
type panickingListener struct {
	net.Listener
	end func()
}

func (l panickingListener) Accept() (net.Conn, error) { l.end(); return nil, errors.New("never") }

// TestCloneAndUpdatePanicsBecomeErrors checks that a panic in Options.Clone or
// in an Update function is returned as a PanicError, although both run on the
// caller's goroutine.
func TestCloneAndUpdatePanicsBecomeErrors(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		cache, err := peercache.New(n, "things", peercache.Options[string]{
			Load:  func(_ context.Context, key string) (string, error) { return "v", nil },
			Clone: func(v string) string { panicWith("cloned"); return v },
		})
		require.NoError(t, err)
		var p *peercache.PanicError
		for range 3 { // Cover a load, a store hit and a near cache hit.
			_, err = cache.Get(t.Context(), "k")
			require.ErrorAs(t, err, &p)
			require.Contains(t, string(p.Stack), "panicWith")
			_, err = cache.GetMany(t.Context(), []string{"k"})
			require.ErrorAs(t, err, &p)
		}
		_, err = cache.Update(
			t.Context(),
			"k",
			func(string, bool) (string, error) { panicWith("changed"); return "", nil },
		)
		require.ErrorAs(t, err, &p)
		require.True(t, strings.Contains(err.Error(), "changed"))
		require.NoError(t, cache.Set(t.Context(), "k", "w"))
	})
}

// panicWith panics with value. Tests look for its name in stack traces.
func panicWith(value any) { panic(value) }
