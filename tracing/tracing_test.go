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

// paths notes spans as the way that led to them, such as "user > get from b > load".
type paths struct {
	mu    sync.Mutex
	ended []string // guarded by mu
}

func (p *paths) tracer() *tracing.Tracer {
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

// take returns what ended since it was called last.
func (p *paths) take() []string {
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	ended := p.ended
	p.ended = nil
	return ended
}

// A tracer hears of what leaves the process and of loads, on whichever member, and of no hit.
func TestTracer(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) { cfg.ReplicationFactor, cfg.Name = 1, string(rune('a'+i)) })
		load := func(_ context.Context, key string) (string, error) {
			time.Sleep(time.Second) // longer than the patience with a member
			if strings.HasPrefix(key, "fail") {
				return "", context.DeadlineExceeded
			}
			return key, nil
		}
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: load})
		var spans paths
		for _, node := range c.Nodes {
			node.SetTracer(spans.tracer())
		}
		time.Sleep(time.Minute) // until no former owner is asked any more
		ctx := context.WithValue(t.Context(), pathKey{}, "user")
		own, other := clustertest.KeyOf(c, 0), clustertest.KeyOf(c, 1)

		for range 2 {
			_, err := all[0].Get(ctx, own)
			require.NoError(t, err)
		}
		require.Equal(t, []string{"user > load " + own + " 1"}, spans.take())
		_, err := all[0].Get(ctx, other)
		require.NoError(t, err)
		require.Equal(t, []string{"user > get from b > load " + other + " 1", "user > get from b " + other + " 1"}, spans.take())
		_, err = all[0].Get(ctx, other)
		require.NoError(t, err)
		require.Equal(t, []string{"user > get from b " + other + " 1"}, spans.take())
		_, err = all[0].GetMany(ctx, []string{other, own})
		require.NoError(t, err)
		require.Equal(t, []string{"user > get from b " + other + " 1"}, spans.take())
		require.NoError(t, all[0].Set(ctx, other, "v"))
		require.Equal(t, []string{"user > write from b " + other + " 1"}, spans.take())
		require.NoError(t, all[0].Clear(ctx))
		require.Equal(t, []string{"user > clear from b  0"}, spans.take())
		_, err = all[0].Len(ctx)
		require.NoError(t, err)
		require.Equal(t, []string{"user > scan from b  0"}, spans.take())

		// Long ones do not travel, and do no harm.
		_, err = all[0].Get(context.WithValue(ctx, pathKey{}, strings.Repeat("x", 300)), other)
		require.NoError(t, err)
		require.Equal(t, " > load "+other+" 1", spans.take()[0])
	})
}

// Requests go on without a tracer that panics.
func TestTracerThatPanics(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) { return key, nil }})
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
