package node

import (
	"context"
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// startWithBlockedLoader starts a node and a Get whose loader blocks until
// release is closed, ignoring its context. The error of the Get is sent on got.
func startWithBlockedLoader(
	t *testing.T,
	cfg peercache.Config,
	release chan struct{},
) (n *peercache.Node, got chan error) {
	t.Helper()
	n = clustertest.StartNode(t, cfg)
	cache, err := peercache.New(
		n,
		"users",
		peercache.Options[string]{Load: func(context.Context, string) (string, error) {
			<-release
			return "v", nil
		}},
	)
	require.NoError(t, err)
	got = make(chan error, 1)
	go func() {
		_, err := cache.Get(context.Background(), "k")
		got <- err
	}()
	synctest.Wait()
	return n, got
}

const loaderRunningMsg = `1 call of the loader of cache "users" has not returned`

func TestCloseDoesNotWaitForBlockedLoader(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var logs clustertest.LogRecorder
		release := make(chan struct{})
		n, got := startWithBlockedLoader(t, peercache.Config{Logger: logs.Logger()}, release)
		require.NoError(t, n.Close())
		require.ErrorIs(t, <-got, peercache.ErrClosed)
		require.Len(t, logs.Matching("level=WARN", "node closed with callbacks still running", "has not returned"), 1)
		require.NoError(t, n.Close())
		close(release)
	})
}

func TestShutdownErrorNamesBlockedLoader(t *testing.T) {
	for name, tc := range map[string]struct {
		within time.Duration // timeout for Shutdown, or 0 for no timeout
		name   error
	}{
		"with deadline":    {within: 5 * time.Second, name: context.DeadlineExceeded},
		"without deadline": {},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				release := make(chan struct{})
				n, got := startWithBlockedLoader(t, peercache.Config{}, release)
				ctx := context.Background()
				if tc.within > 0 {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, tc.within)
					defer cancel()
				}
				err := n.Shutdown(ctx)
				require.ErrorContains(t, err, loaderRunningMsg)
				if tc.name != nil {
					require.ErrorIs(t, err, tc.name)
				}
				require.ErrorIs(t, <-got, peercache.ErrClosed)
				close(release)
			})
		})
	}
}

// TestShutdownWaitsForALoader checks that Shutdown succeeds if a running loader
// returns in time, and that Close or a deadline ends the wait otherwise.
func TestShutdownWaitsForALoader(t *testing.T) {
	t.Run("until it returns", func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			release := make(chan struct{})
			n, _ := startWithBlockedLoader(t, peercache.Config{}, release)
			time.AfterFunc(3*time.Second, func() { close(release) })
			require.NoError(t, n.Shutdown(context.Background()))
		})
	})
	t.Run("until Close", func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			release := make(chan struct{})
			defer close(release)
			n, _ := startWithBlockedLoader(t, peercache.Config{}, release)
			time.AfterFunc(3*time.Second, func() { n.Close() })
			start := time.Now()
			require.ErrorContains(t, n.Shutdown(context.Background()), loaderRunningMsg)
			require.Less(t, time.Since(start), 10*time.Second)
		})
	})
	t.Run("until its own context ends", func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			release := make(chan struct{})
			defer close(release)
			n, _ := startWithBlockedLoader(t, peercache.Config{}, release)
			go n.Shutdown(context.Background())
			synctest.Wait()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			require.ErrorIs(t, n.Shutdown(ctx), context.DeadlineExceeded)
		})
	})
}

// A callbackCodec is a string codec that calls f whenever it decodes a value.
type callbackCodec struct{ f func() }

func (callbackCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }

func (c callbackCodec) Decode(data []byte) (string, error) {
	c.f()
	return string(data), nil
}

// A callbackHandler is a slog.Handler that calls f for each record.
type callbackHandler struct {
	slog.Handler
	f func(slog.Record)
}

func (h callbackHandler) Enabled(context.Context, slog.Level) bool      { return true }
func (h callbackHandler) Handle(_ context.Context, r slog.Record) error { h.f(r); return nil }
func (h callbackHandler) WithAttrs([]slog.Attr) slog.Handler            { return h }

// TestCloseFromCallbackDoesNotDeadlock checks that Node.Close returns when it
// is called from any of the user-supplied functions that the node invokes.
func TestCloseFromCallbackDoesNotDeadlock(t *testing.T) {
	var node atomic.Pointer[peercache.Node]
	closed := make(chan struct{}, 1)
	shut := func() {
		if n := node.Load(); n != nil {
			n.Close()
			select {
			case closed <- struct{}{}:
			default:
			}
		}
	}
	get := func(t *testing.T, opts peercache.Options[string]) {
		cache, err := peercache.New(node.Load(), "things", opts)
		require.NoError(t, err)
		_, err = cache.Get(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrClosed)
	}
	load := func(context.Context, string) (string, error) { return "v", nil }
	for name, tc := range map[string]struct {
		cfg func(*peercache.Config)
		run func(t *testing.T)
	}{
		"a loader": {run: func(t *testing.T) {
			get(t, peercache.Options[string]{Load: func(context.Context, string) (string, error) {
				shut()
				return "v", nil
			}})
		}},
		"LoadTTL": {run: func(t *testing.T) {
			get(t, peercache.Options[string]{Load: load, LoadTTL: func(string, string) time.Duration {
				shut()
				return 0
			}})
		}},
		"a Codec": {run: func(t *testing.T) {
			cache, err := peercache.New(node.Load(), "things", peercache.Options[string]{Codec: callbackCodec{shut}})
			require.NoError(t, err)
			require.NoError(t, cache.Set(t.Context(), "k", "v"))
			_, _ = cache.Get(t.Context(), "k")
		}},
		"Update": {run: func(t *testing.T) {
			cache, err := peercache.New(node.Load(), "things", peercache.Options[string]{})
			require.NoError(t, err)
			_, err = cache.Update(t.Context(), "k", func(string, bool) (string, error) { shut(); return "v", nil })
			require.ErrorIs(t, err, peercache.ErrClosed)
		}},
		"Events": {
			cfg: func(cfg *peercache.Config) {
				cfg.Events = &peercache.Events{TableChanged: func(peercache.TableChange) {
					time.Sleep(time.Second)
					shut()
				}}
			},
		},
		"Discover": {
			cfg: func(cfg *peercache.Config) {
				cfg.Discover = func(context.Context) ([]string, error) {
					time.Sleep(10 * time.Second)
					shut()
					return nil, nil
				}
			},
		},
		"DialContext": {
			cfg: func(cfg *peercache.Config) {
				dial := cfg.DialContext
				cfg.Join = []string{"10.0.0.9:7600"}
				cfg.DialContext = func(ctx context.Context, network, address string) (conn net.Conn, err error) {
					if address == "10.0.0.9:7600" {
						shut()
					}
					return dial(ctx, network, address)
				}
			},
		},
		"a Logger": {
			cfg: func(cfg *peercache.Config) {
				cfg.Join = []string{"10.0.0.9:7600"}
				cfg.Logger = slog.New(callbackHandler{slog.DiscardHandler, func(r slog.Record) {
					if r.Message == "panic in a loader" {
						shut()
					}
				}})
			},
			run: func(t *testing.T) {
				cache, err := peercache.New(node.Load(), "things", peercache.Options[string]{
					Load: func(context.Context, string) (string, error) { panic("told") },
				})
				require.NoError(t, err)
				_, err = cache.Get(t.Context(), "k")
				require.Error(t, err)
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			// The subtests share the variables above, so they must not run in
			// parallel.
			synctest.Test(t, func(t *testing.T) {
				node.Store(nil)
				closed = make(chan struct{}, 1)
				cfg := clustertest.ListenAt(t, peercachetest.NewNetwork(), "10.0.0.1:7600", peercache.Config{})
				if tc.cfg != nil {
					tc.cfg(&cfg)
				}
				node.Store(clustertest.StartNode(t, cfg))
				if tc.run != nil {
					tc.run(t)
				}
				<-closed
			})
		})
	}
}

// TestCloseDoesNotWaitForBlockedCodec blocks Decode in a request that the node sends
// for queued reads.
func TestCloseDoesNotWaitForBlockedCodec(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		codec := callbackCodec{func() { <-t.Context().Done() }}
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Codec: codec})
		key := clustertest.KeyOf(c, 1, 2)
		require.NoError(t, all[1].Set(t.Context(), key, "v"))
		c.WaitAgree()
		c.Network.DelayAll(time.Millisecond)
		first, cancel := context.WithCancel(t.Context())
		go all[0].Get(first, key)
		synctest.Wait()
		go all[0].Get(t.Context(), key)
		synctest.Wait()
		cancel()
		time.Sleep(time.Second)

		var closed atomic.Bool
		go func() { closed.Store(c.Nodes[0].Close() == nil) }()
		c.WaitFor("Close returns", 2*time.Second, closed.Load)
	})
}
