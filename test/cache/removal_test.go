package cache

import (
	"context"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

const oldCount = 1_000_000

// readModifyWrites lists operations that derive a key's entry from its current entry. Each
// operation keeps a count of at least oldCount, and the tags.
var readModifyWrites = map[string]func(ctx context.Context, c *peercache.Cache[int64], key string){
	"Increment": func(ctx context.Context, c *peercache.Cache[int64], key string) {
		peercache.Increment(ctx, c, key, 1)
	},
	"Update": func(ctx context.Context, c *peercache.Cache[int64], key string) {
		c.Update(ctx, key, func(old int64, _ bool) (int64, error) { return old + 1, nil }, peercache.WithTTL(time.Hour))
	},
	"Touch": func(ctx context.Context, c *peercache.Cache[int64], key string) { c.Touch(ctx, key, time.Hour) },
	"LookupAndTouch": func(ctx context.Context, c *peercache.Cache[int64], key string) {
		c.LookupAndTouch(ctx, key, time.Hour)
	},
	"IfVersion": func(ctx context.Context, c *peercache.Cache[int64], key string) {
		e, _, _ := c.LookupEntry(ctx, key)
		c.Set(ctx, key, e.Value+1, peercache.IfVersion(e.Version), peercache.KeepTTL(), e.KeepTags())
	},
}

// The network has no delay, so that writes can commit while a member applies the removal.
func TestReadModifyWriteDoesNotUndoRemoval(t *testing.T) {
	info, _ := debug.ReadBuildInfo()
	if slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		t.Skip("the race detector can crash if a bubble runs on several threads")
	}
	removals := map[string]func(ctx context.Context, c *peercache.Cache[int64]) error{
		"Clear":     func(ctx context.Context, c *peercache.Cache[int64]) error { return c.Clear(ctx) },
		"DeleteTag": func(ctx context.Context, c *peercache.Cache[int64]) error { return c.DeleteTag(ctx, "tag") },
	}
	for removal, remove := range removals {
		t.Run(removal, func(t *testing.T) {
			defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4))
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 2)
				caches := clustertest.NewCaches(t, c, peercache.Options[int64]{})
				key := clustertest.KeyOf(c, 0, 1)
				for name, modify := range readModifyWrites {
					for round := range 10 {
						require.NoError(t, caches[0].Set(ctx, key, oldCount, peercache.WithTags("tag")))
						var done atomic.Bool
						var wg sync.WaitGroup
						wg.Go(func() {
							// The limit lets virtual time pass if the removal has to wait.
							for i := 0; i < 2000 && !done.Load(); i++ {
								modify(ctx, caches[0], key)
							}
						})
						require.NoError(t, remove(ctx, caches[round%2]))
						done.Store(true)
						wg.Wait()
						count, _, err := caches[1].Lookup(ctx, key)
						require.NoError(t, err)
						require.Less(t, count, int64(oldCount), name)
					}
				}
			})
		})
	}
}

// A client cannot reach the primary, so the replica picks the watermark of its Clear. The
// watermark is still on its way to the primary when the write starts.
func TestReadModifyWriteDoesNotUndoClearOnReplica(t *testing.T) {
	for name, modify := range readModifyWrites {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 2)
				caches := clustertest.NewCaches(t, c, peercache.Options[int64]{})
				key := clustertest.KeyOf(c, 0, 1)
				require.NoError(t, caches[0].Set(ctx, key, oldCount))

				clustertest.InternalsOf(c.Nodes[1]).ClearLocally("things")
				time.Sleep(time.Millisecond)
				modify(ctx, caches[0], key)

				time.Sleep(5 * time.Second) // Anti-entropy delivers the watermark.
				count, _, err := caches[0].Lookup(ctx, key)
				require.NoError(t, err)
				require.Less(t, count, int64(oldCount))
			})
		})
	}
}

// The value expires while the replica prepares the write, and a reader sees that it is gone.
func TestReadModifyWriteDoesNotUndoExpiry(t *testing.T) {
	for name, modify := range readModifyWrites {
		for _, staleIfError := range []time.Duration{0, time.Hour} {
			t.Run(fmt.Sprint(name, "/", staleIfError), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					ctx := t.Context()
					c := peercachetest.NewCluster(t, 2)
					caches := clustertest.NewCaches(t, c, peercache.Options[int64]{StaleIfError: staleIfError})
					key := clustertest.KeyOf(c, 0, 1)
					require.NoError(t, caches[0].Set(ctx, key, oldCount, peercache.WithTTL(time.Second)))
					c.Network.DelayAll(50 * time.Millisecond)

					time.Sleep(970 * time.Millisecond)
					go modify(ctx, caches[0], key)
					time.Sleep(60 * time.Millisecond)
					_, found, err := caches[0].Lookup(ctx, key)
					require.NoError(t, err)
					require.False(t, found)

					time.Sleep(time.Second)
					count, _, err := caches[0].Lookup(ctx, key)
					require.NoError(t, err)
					require.Less(t, count, int64(oldCount))
				})
			})
		}
	}
}

// The value that an Update has read always expires before the Update can commit, and the
// increments create it again.
func TestShortTTLDoesNotStarveUpdate(t *testing.T) {
	for _, ttl := range []time.Duration{12 * time.Millisecond, 19 * time.Millisecond, 25 * time.Millisecond} {
		t.Run(ttl.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				caches := clustertest.NewCaches(t, c, peercache.Options[int64]{TTL: ttl})
				c.Network.DelayAll(5 * time.Millisecond)
				key := clustertest.KeyOf(c, 0, 1)
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				defer cancel()
				for _, cache := range caches {
					go func() {
						for ctx.Err() == nil {
							peercache.Increment(ctx, cache, key, 1)
						}
					}()
				}
				time.Sleep(100 * time.Millisecond)
				for _, cache := range caches {
					_, err := cache.Update(ctx, key, func(old int64, _ bool) (int64, error) { return old + 1, nil })
					require.NoError(t, err)
				}
			})
		})
	}
}
