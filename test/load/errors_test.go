package load

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// A loader's error matches the same errors.Is and errors.As targets on the
// owner as on every other member.
func TestLoadErrorsAreTheSameOnAllMembers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		listed := errors.New("listed")
		unlisted := errors.New("unlisted")
		loaded := map[string]error{
			"listed":   fmt.Errorf("wrapped: %w", listed),
			"unlisted": fmt.Errorf("wrapped: %w", unlisted),
			"typed":    &fs.PathError{Op: "open", Path: "file", Err: fs.ErrPermission},
			"deadline": fmt.Errorf("wrapped: %w", context.DeadlineExceeded),
			"canceled": fmt.Errorf("wrapped: %w", context.Canceled),
			"closed":   fmt.Errorf("wrapped: %w", peercache.ErrClosed),
			"both":     fmt.Errorf("%w and %w", listed, context.DeadlineExceeded),
			"nested":   &peercache.LoadError{Member: "elsewhere", Err: fs.ErrPermission},
		}
		c := peercachetest.NewCluster(t, 3)
		var caches []*peercache.Cache[int]
		for _, many := range []bool{false, true} {
			name := fmt.Sprint("many ", many)
			var all []*peercache.Cache[int]
			for _, node := range c.Nodes {
				o := peercache.Options[int]{Errors: []error{listed}}
				if many {
					o.LoadMany = func(_ context.Context, keys []string) (map[string]int, error) {
						return nil, loaded[keys[0][1:]]
					}
				} else {
					o.Load = func(_ context.Context, key string) (int, error) { return 0, loaded[key[1:]] }
				}
				cache, err := peercache.New(node, name, o)
				require.NoError(t, err)
				all = append(all, cache)
			}
			caches = append(caches, all...)
		}
		for kind, want := range loaded {
			for i := range 6 { // Use several keys to cover different owners.
				key := fmt.Sprint(i, kind)
				for _, cache := range caches {
					_, one := cache.Get(ctx, key)
					_, many := cache.GetMany(ctx, []string{key})
					for _, err := range []error{one, many} {
						var load *peercache.LoadError
						require.ErrorAs(t, err, &load)
						require.ErrorIs(t, err, peercache.ErrLoad)
						require.Equal(t, want.Error(), load.Err.Error())
						var path *fs.PathError
						require.False(t, errors.As(err, &path), "%s on %s", kind, load.Member)
						for is, yes := range map[error]bool{
							listed:                   kind == "listed" || kind == "both",
							context.DeadlineExceeded: kind == "deadline",
							context.Canceled:         kind == "canceled",
							unlisted:                 false, fs.ErrPermission: false, peercache.ErrClosed: false,
						} {
							require.Equal(t, yes, errors.Is(err, is), "%s on %s: %v", kind, load.Member, is)
						}
					}
				}
			}
		}
	})
}
