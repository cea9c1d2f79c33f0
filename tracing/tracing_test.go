package tracing_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/tracing"
)

type pathKey struct{}

// A spanRecorder records each finished span with the chain of its ancestors,
// such as "user > get from b > load".
type spanRecorder struct {
	mu    sync.Mutex
	ended []string // guarded by mu
}

func (p *spanRecorder) tracer() *tracing.Tracer {
	return &tracing.Tracer{
		Start: func(ctx context.Context, s tracing.Span) (context.Context, func(error)) {
			path, _ := ctx.Value(pathKey{}).(string)
			path += " > " + s.Op
			if s.Peer != "" {
				path += " from " + s.Peer
			}
			return context.WithValue(ctx, pathKey{}, path), func(err error) {
				p.mu.Lock()
				defer p.mu.Unlock()
				if err != nil {
					path += ": failed"
				}
				p.ended = append(p.ended, fmt.Sprintf("%s %s %d", path, s.Key, s.Keys))
			}
		},
		Inject: func(ctx context.Context) string {
			path, _ := ctx.Value(pathKey{}).(string)
			return path
		},
		Extract: func(ctx context.Context, carried string) context.Context {
			return context.WithValue(ctx, pathKey{}, carried)
		},
	}
}

// take returns the spans that have ended since the previous call.
func (p *spanRecorder) take() []string {
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	ended := p.ended
	p.ended = nil
	return ended
}

// A tracer observes requests to peers and loader calls on any member, but not
// local cache hits.
func TestTracer(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(
			t,
			2,
			func(i int, cfg *peercache.Config) {
				cfg.ReplicationFactor = 1
				cfg.Name = string(rune('a' + i))
			},
		)
		load := func(_ context.Context, key string) (string, error) {
			time.Sleep(time.Second) // longer than the hedge delay
			if strings.HasPrefix(key, "fail") {
				return "", context.DeadlineExceeded
			}
			return key, nil
		}
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: load, DisableNearLeases: true})
		var spans spanRecorder
		for _, node := range c.Nodes {
			node.SetTracer(spans.tracer())
		}
		time.Sleep(time.Minute) // wait until reads stop consulting previous owners
		ctx := context.WithValue(t.Context(), pathKey{}, "user")
		localKey := clustertest.KeyOf(c, 0)
		remoteKey := clustertest.KeyOf(c, 1)

		for range 2 {
			_, err := all[0].Get(ctx, localKey)
			require.NoError(t, err)
		}
		require.Equal(t, []string{"user > load " + localKey + " 1"}, spans.take())
		_, err := all[0].Get(ctx, remoteKey)
		require.NoError(t, err)
		require.Equal(
			t,
			[]string{"user > get from b > load " + remoteKey + " 1", "user > get from b " + remoteKey + " 1"},
			spans.take(),
		)
		_, err = all[0].Get(ctx, remoteKey)
		require.NoError(t, err)
		require.Equal(t, []string{"user > get from b " + remoteKey + " 1"}, spans.take())
		_, err = all[0].GetMany(ctx, []string{remoteKey, localKey})
		require.NoError(t, err)
		require.Equal(t, []string{"user > get from b " + remoteKey + " 1"}, spans.take())
		require.NoError(t, all[0].Set(ctx, remoteKey, "v"))
		require.Equal(t, []string{"user > write from b " + remoteKey + " 1"}, spans.take())
		require.NoError(t, all[0].Clear(ctx))
		require.Equal(t, []string{"user > clear from b  0"}, spans.take())
		_, err = all[0].Len(ctx)
		require.NoError(t, err)
		require.Equal(t, []string{"user > scan from b  0"}, spans.take())

		// An oversized trace context is dropped, and the request still
		// succeeds.
		_, err = all[0].Get(context.WithValue(ctx, pathKey{}, strings.Repeat("x", 300)), remoteKey)
		require.NoError(t, err)
		require.Equal(t, " > load "+remoteKey+" 1", spans.take()[0])
	})
}

// A tracer that panics is disabled, and requests continue without it.
func TestTracerThatPanics(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) { return key, nil }},
		)
		calls := 0
		c.Nodes[0].SetTracer(&tracing.Tracer{Start: func(context.Context, tracing.Span) (context.Context, func(error)) {
			calls++
			panic("no exporter")
		}})
		for i := range 3 {
			_, err := all[0].Get(t.Context(), fmt.Sprint(i, clustertest.KeyOf(c, 0)))
			require.NoError(t, err)
		}
		require.Equal(t, 1, calls)
	})
}
