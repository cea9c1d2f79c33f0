package cache

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// panicWith panics with value. Tests look for its name in stack traces.
func panicWith(value any) { panic(value) }

// A panickingCodec is a Codec that panics when encoding.
type panickingCodec struct{}

func (panickingCodec) Append([]byte, string) ([]byte, error) {
	panicWith("of the codec")
	return nil, nil
}
func (panickingCodec) Decode(data []byte) (string, error) { return string(data), nil }

// TestLoaderPanicIsReported checks that a panic during a load is logged once,
// with its stack trace, on the member that ran the load. Callers on that member
// get a PanicError with the stack trace, and callers on other members get only
// the message.
func TestLoaderPanicIsReported(t *testing.T) {
	odd := errors.New("an error")
	for _, tc := range []struct {
		name, text string
		value      any
		opts       peercache.Options[string]
	}{
		{"Load", "a text", "a text", peercache.Options[string]{
			Load: func(context.Context, string) (string, error) {
				time.Sleep(time.Second)
				panicWith("a text")
				return "", nil
			},
		}},
		{"LoadMany", "an error", odd, peercache.Options[string]{
			LoadMany: func(context.Context, []string) (map[string]string, error) {
				time.Sleep(time.Second)
				panicWith(odd)
				return nil, nil
			},
		}},
		{"a Codec", "of the codec", "of the codec", peercache.Options[string]{
			Load:  func(context.Context, string) (string, error) { time.Sleep(time.Second); return "v", nil },
			Codec: panickingCodec{},
		}},
		{"LoadTTL", "42", 42, peercache.Options[string]{
			Load:    func(context.Context, string) (string, error) { time.Sleep(time.Second); return "v", nil },
			LoadTTL: func(string, string) time.Duration { panicWith(42); return 0 },
		}},
		{"not found", "not found", peercache.ErrNotFound, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) {
				time.Sleep(time.Second)
				panicWith(peercache.ErrNotFound)
				return "", nil
			},
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				logs := make([]clustertest.LogRecorder, 3)
				c := peercachetest.NewCluster(
					t,
					3,
					func(i int, cfg *peercache.Config) { cfg.Logger = logs[i].Logger() },
				)
				all := clustertest.NewCaches(t, c, tc.opts)
				key := clustertest.KeyOf(c, 0, 1)
				var wg sync.WaitGroup
				for i := range 9 {
					wg.Go(func() {
						var err error
						if i < 6 {
							_, err = all[i%3].Get(t.Context(), key)
						} else {
							_, err = all[i%3].GetMany(t.Context(), []string{key})
						}
						var load *peercache.LoadError
						require.ErrorAs(t, err, &load)
						require.Equal(t, "node-0", load.Member)
						require.ErrorContains(t, err, "panic: "+tc.text)
						require.NotContains(
							t,
							err.Error(),
							"panicWith",
							"the error message should not include the stack trace",
						)
						require.NotErrorIs(t, err, peercache.ErrNotFound)
						var p *peercache.PanicError
						if i%3 != 0 {
							require.False(t, errors.As(err, &p), "remote callers should not get a PanicError")
							return
						}
						require.ErrorAs(t, err, &p)
						require.Equal(t, tc.value, p.Value)
						require.Contains(t, string(p.Stack), "cache.panicWith")
						require.Contains(t, string(p.Stack), "panic_test.go:")
					})
				}
				wg.Wait()
				records := logs[0].Matching("level=ERROR", "panic in a loader")
				require.Len(t, records, 1)
				words := []string{
					"cache=things", tc.text, "cache.panicWith", "panic_test.go:",
				}
				for _, word := range words {
					require.Contains(t, records[0], word)
				}
				require.Empty(t, logs[1].Matching("panic"))
				require.Empty(t, logs[2].Matching("panic"))
			})
		})
	}
}

// TestLateOrNestedLoaderPanicIsLoggedOnce checks that a loader's panic is
// logged exactly once if it happens after LoadTimeout, or if the loader was
// called from another cache's loader.
func TestLateOrNestedLoaderPanicIsLoggedOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var logs clustertest.LogRecorder
		n := clustertest.StartNode(t, peercache.Config{Logger: logs.Logger()})
		late, err := peercache.New(
			n,
			"late",
			peercache.Options[string]{LoadTimeout: time.Second, Load: func(context.Context, string) (string, error) {
				time.Sleep(time.Minute)
				panicWith("late")
				return "", nil
			}},
		)
		require.NoError(t, err)
		_, err = late.Get(t.Context(), "k")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Empty(t, logs.Matching("panic in a loader"))
		time.Sleep(time.Minute)
		require.Len(t, logs.Matching("panic in a loader", "cache=late", "panicWith"), 2, "a load and a direct query")

		inner, err := peercache.New(
			n,
			"inner",
			peercache.Options[string]{Load: func(context.Context, string) (string, error) {
				panicWith("nested")
				return "", nil
			}},
		)
		require.NoError(t, err)
		outer, err := peercache.New(n, "outer", peercache.Options[string]{Load: inner.Get})
		require.NoError(t, err)
		_, err = outer.Get(t.Context(), "k")
		var p *peercache.PanicError
		require.ErrorAs(t, err, &p)
		require.Len(t, logs.Matching("nested"), 1)
		require.Len(t, logs.Matching("nested", "cache=inner"), 1)
	})
}

// TestCallbackPanicsAreReportedWithStack checks that panics in event callbacks,
// Discover and codecs are reported with a stack trace, and that later events
// are still delivered.
func TestCallbackPanicsAreReportedWithStack(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var logs clustertest.LogRecorder
		var events clustertest.EventLog
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Logger = logs.Logger()
				cfg.Events = events.Events()
				cfg.Events.MemberLeft = func(peercache.Member) { panicWith("of an event") }
				cfg.Discover = func(context.Context) ([]string, error) { panicWith("of Discover"); return nil, nil }
			}
		})
		c.Kill(1)
		c.WaitAgree()
		time.Sleep(time.Minute)
		require.Len(t, logs.Matching("panic in a callback", "of an event", "panicWith"), 1)
		require.Len(t, logs.Matching("Discover failed", "of Discover", "panicWith"), 1)
		var p *peercache.PanicError
		require.ErrorAs(t, c.Nodes[0].Stats().DiscoverErr, &p)
		require.Contains(t, string(p.Stack), "panicWith")

		cache, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{Codec: panickingCodec{}})
		require.NoError(t, err)
		err = cache.Set(t.Context(), "k", "v")
		require.ErrorContains(t, err, `peercache: cache "things": encode string: panic: of the codec`)
		require.ErrorAs(t, err, &p)
		require.Contains(t, string(p.Stack), "panickingCodec.Append")

		c.Start(1)
		c.WaitAgree()
		require.Equal(t, 2, strings.Count(strings.Join(events.Drain(), "\n"), "node-1 joined"))
	})
}
