package load

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// A member joins while some keys are being loaded. Batches then read these keys together with
// new keys. If the query for the new keys followed the running query, the callers would stop
// waiting, and each of them would send a direct query.
func TestBatchDoesNotWaitForPreviousPrimary(t *testing.T) {
	long.Medium(t)
	const queryTime = 4 * time.Second
	const timeout = 10 * time.Second
	for name, tt := range map[string]struct {
		method         readMethod
		joinerHasCache bool
		firstLoadFails bool
	}{
		"own loader":             {"GetManyOrLoad", true, false},
		"LoadMany":               {"GetMany", true, false},
		"delegated":              {"GetMany", false, false},
		"own loader and failure": {"GetManyOrLoad", true, true},
		"LoadMany and failure":   {"GetMany", true, true},
		"delegated and failure":  {"GetMany", false, true},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				db := newPooledDatabase(100, queryTime)
				hasJoined := make(chan struct{})
				query := func(ctx context.Context, keys []string) (map[string]string, error) {
					select {
					case <-hasJoined:
					default:
						if tt.firstLoadFails {
							time.Sleep(queryTime)
							return nil, errors.New("connection lost")
						}
					}
					return db.query(ctx, keys)
				}
				c, all := startWithSource(t, 2, query, peercache.Options[string]{})
				running := keyRange("running", 300) // More than load.Concurrency of these keys move.
				var wg sync.WaitGroup
				wg.Go(func() { _, _ = tt.method.read(all[0], query, timeout, running...) })
				time.Sleep(10 * time.Millisecond)
				joiner := c.Start(2)
				if tt.joinerHasCache {
					clustertest.NewCache(t, joiner, peercache.Options[string]{LoadMany: query})
				}
				c.WaitAgree()
				close(hasJoined)

				keys := slices.Concat(running, keyRange("new", 40))
				keys = slices.DeleteFunc(keys, func(key string) bool { return clustertest.OwnersOf(c, key)[0] != 2 })
				for _, cache := range all {
					wg.Go(func() {
						values, err := tt.method.read(cache, query, timeout, keys...)
						assert.NoError(t, err)
						assert.Len(t, values, len(keys))
					})
				}
				wg.Wait()
				if !tt.firstLoadFails {
					distinct := slices.Compact(slices.Sorted(slices.Values(slices.Concat(running, keys))))
					require.EqualValues(t, len(distinct), db.rows.Load())
				}
				for _, key := range keys {
					clustertest.RequireHeld(t, all, key, rowValue(0))
				}
				require.Zero(t, clustertest.InternalsOf(joiner).LoadsInFlight())
			})
		})
	}
}

// The new primary of a key waits for a load of the previous primary, which hangs.
func TestCacheCloseEndsWaitForPreviousPrimary(t *testing.T) {
	hang := func(ctx context.Context, _ []string) (map[string]string, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	for _, method := range loadingMethods {
		t.Run(string(method), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, all := startWithSource(t, 2, hang, peercache.Options[string]{})
				keys := keyRange("key", 30)
				go func() { _, _ = all[0].GetMany(t.Context(), keys) }()
				time.Sleep(10 * time.Millisecond)
				joiner := clustertest.NewCache(t, c.Start(2), peercache.Options[string]{LoadMany: hang})
				c.WaitAgree()

				hasNotMoved := func(key string) bool { return clustertest.OwnersOf(c, key)[0] != 2 }
				moved := slices.DeleteFunc(slices.Clone(keys), hasNotMoved)
				result := make(chan error, 1)
				go func() { result <- clustertest.Err(method.readWith(t.Context(), joiner, hang, moved...)) }()
				time.Sleep(500 * time.Millisecond)
				require.Zero(t, joiner.Stats().Loads)

				require.NoError(t, joiner.Close())
				synctest.Wait()
				require.Len(t, result, 1, "the call is still waiting")
				require.ErrorIs(t, <-result, peercache.ErrClosed)
			})
		})
	}
}
