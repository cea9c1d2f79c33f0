package load

import (
	"context"
	"fmt"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// parentOf returns the key that the loader of key reads: "a/b/c" reads "b/c".
func parentOf(key string) (parent string, ok bool) {
	_, parent, ok = strings.Cut(key, "/")
	return parent, ok
}

// readParent returns a loader that reads the parent of a key from a cache. It uses
// root for a key that has no parent.
func readParent(all *[]stringCache, i int, root loadFunc) loadFunc {
	return func(ctx context.Context, key string) (string, error) {
		if parent, ok := parentOf(key); ok {
			return (*all)[i].Get(ctx, parent)
		}
		return root(ctx, key)
	}
}

// families returns count chains of keys, each of the given depth.
func families(count, depth int) (keys []string) {
	for i := range count * depth {
		keys = append(keys, fmt.Sprint(strings.Repeat("child/", i%depth), i/depth))
	}
	return keys
}

// getConcurrently reads keys from all caches at once, and checks that each value names
// the last element of its key.
func getConcurrently(t *testing.T, keys []string, all ...stringCache) {
	var wg sync.WaitGroup
	for _, cache := range all {
		wg.Go(func() {
			values, err := cache.GetMany(t.Context(), keys)
			assert.NoError(t, err)
			for _, key := range keys {
				assert.Equal(t, "value of "+path.Base(key), values[key])
			}
		})
	}
	wg.Wait()
}

func TestBatchLoaderReadsItsOwnCache(t *testing.T) {
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		var oneByOne, together []stringCache
		oneByOne = d.open(t, "Get", func(i int) stringOptions {
			load := readParent(&oneByOne, i, clustertest.EchoKey)
			return stringOptions{LoadMany: inBatches(new(atomic.Int64), load), LoadManyMax: 2, MaxLoads: 1}
		})
		getConcurrently(t, families(10, 4), oneByOne...)

		together = d.open(t, "GetMany", func(i int) stringOptions {
			return stringOptions{LoadMany: func(ctx context.Context, keys []string) (map[string]string, error) {
				var parents []string
				values := make(map[string]string)
				for _, key := range keys {
					if parent, ok := parentOf(key); ok {
						parents = append(parents, parent)
					}
					values[key] = "value of " + path.Base(key)
				}
				if _, err := together[i].GetMany(ctx, parents); err != nil {
					return nil, err
				}
				return values, nil
			}}
		})
		getConcurrently(t, families(10, 8), together...)
	})
}

func TestBatchLoadersOfTwoCachesReadEachOther(t *testing.T) {
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		var a, b []stringCache
		reading := func(other *[]stringCache) func(int) stringOptions {
			return func(i int) stringOptions {
				return stringOptions{LoadMany: inBatches(new(atomic.Int64), readParent(other, i, clustertest.EchoKey))}
			}
		}
		a = d.open(t, "a", reading(&b))
		b = d.open(t, "b", reading(&a))
		getConcurrently(t, families(100, 2), a[0], b[1])
	})
}

func TestLoadersShareBatchThatReadsNothing(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		source := &clustertest.Source{Delay: 2 * time.Second}
		all := make([]stringCache, 1)
		all[0] = clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), stringOptions{
			LoadMany: inBatches(new(atomic.Int64), readParent(&all, 0, source.Load)),
		})
		go all[0].GetMany(t.Context(), []string{"1", "2"})
		time.Sleep(time.Second)
		_, err := all[0].Get(t.Context(), "child/1")
		require.NoError(t, err)
		require.EqualValues(t, 2, source.Calls.Load())
	})
}

func TestCycleWithinBatch(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var cache stringCache
		cache = clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), stringOptions{
			LoadMany: func(ctx context.Context, _ []string) (map[string]string, error) {
				return cache.GetMany(ctx, []string{"b", "a"})
			},
		})
		_, err := cache.GetMany(t.Context(), []string{"a", "b", "c"})
		require.ErrorIs(t, err, peercache.ErrLoadCycle)
	})
}

// whileReading calls f while each cache reads keys in a loop.
func whileReading(t *testing.T, all []stringCache, keys []string, f func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for i, key := range keys {
		wg.Go(func() {
			for ; ctx.Err() == nil; task.Sleep(ctx, 3*time.Millisecond) {
				all[i%len(all)].Get(ctx, key)
			}
		})
	}
	f()
}

func TestDerivedValuesDoNotOutliveInvalidation(t *testing.T) {
	long.Medium(t)
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		var source clustertest.Source
		var all []stringCache
		all = d.open(t, "pages", func(i int) stringOptions {
			o := stringOptions{Load: readParent(&all, i, source.Load)}
			o.TagsFor = func(key, _ string) []string { return []string{"all", key} }
			return o
		})
		// The invalidations of node 0 reach node 2 late.
		d.Network.JitterAll(2*time.Millisecond, 1)
		d.Network.Delay(d.Host(0), d.Host(2), 20*time.Millisecond)
		keys := families(15, 3)
		for round := range 6 {
			want := fmt.Sprint(round)
			source.Set(want)
			whileReading(t, all, keys, func() {
				if round%2 == 1 {
					require.NoError(t, all[0].DeleteTag(t.Context(), "all"))
				} else {
					require.NoError(t, all[0].Clear(t.Context()))
				}
			})
			for _, key := range keys {
				clustertest.GetAll(t, 1, key, want, all...)
			}
		}
		// Delete a tag that the parent lacks.
		require.NoError(t, all[0].DeleteTag(t.Context(), "child/0"))
		clustertest.GetAll(t, 1, "child/0", "5", all[0])
		_, cached, err := all[0].Lookup(t.Context(), "child/0")
		require.NoError(t, err)
		require.True(t, cached)
	})
}

func TestDerivedValueInheritsLagLimit(t *testing.T) {
	inEachDeployment(t, func(t *testing.T, d *deployment) {
		var source clustertest.Source
		rows := (&deployment{loaders: d.loaders}).open(t, "rows", func(int) stringOptions {
			return stringOptions{Load: source.Load, SourceLag: time.Second}
		})
		pages := d.open(t, "pages", func(i int) stringOptions { return stringOptions{Load: rows[i].Get} })
		source.Set("old")
		require.NoError(t, rows[0].Delete(t.Context(), "k"))
		for range 5 { // The row enters the near caches.
			clustertest.GetAll(t, 1, "k", "old", rows...)
		}
		clustertest.GetAll(t, 1, "k", "old", pages...)
		source.Set("new")
		time.Sleep(1500 * time.Millisecond)
		clustertest.GetAll(t, 1, "k", "new", pages...)
	})
}

// A DeleteTag may pick its timestamp before a load starts, and reach the members
// only after the load has ended.
func TestDerivedValueInheritsAge(t *testing.T) {
	few := []string{"tag"}
	tooMany := append(families(protocol.MaxTags, 1), "tag")
	for name, tags := range map[string]struct{ root, derived []string }{
		"same tag":                     {few, few},
		"too many tags on the input":   {tooMany, few},
		"too many tags on the value":   {few, tooMany},
		"too many tags on both values": {tooMany, tooMany},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				var source clustertest.Source
				all := make([]stringCache, 1)
				all[0] = clustertest.NewCache(t, c.StartClient(), stringOptions{
					Load: readParent(&all, 0, source.Load),
					TagsFor: func(key, _ string) []string {
						if key == "k" {
							return tags.root
						}
						return tags.derived
					},
				})
				source.Set("old")
				clustertest.GetAll(t, 1, "k", "old", all...)
				finishDeletion := startDeleteTag(t, c, "tag")
				source.Set("new")
				clustertest.GetAll(t, 1, "page/fragment/k", "old", all...)
				finishDeletion()
				clustertest.GetAll(t, 1, "page/fragment/k", "new", all...)
			})
		})
	}
}

// startDeleteTag picks the timestamp of a deletion in the cache "things". The returned function
// records the deletion on the members.
func startDeleteTag(t *testing.T, c *peercachetest.Cluster, name string) (finish func()) {
	time.Sleep(time.Second)
	n := clustertest.InternalsOf(c.Nodes[0])
	keyspace := n.Namespace("things").Keyspace
	tag, err := protocol.TagOf(keyspace, name)
	require.NoError(t, err)
	deletion := protocol.TagDeletions{Rows: []protocol.TagRow{{Tag: protocol.AnyTag(keyspace)}, {Tag: tag}}}
	deletion.SetTime(n.Local.HLC.Next().Time)
	time.Sleep(time.Second)
	return func() { require.NoError(t, n.Writer.RecordTagDeletions(t.Context(), deletion)) }
}

// A page has a tag for each of the rows that its loader reads from the same cache.
func TestPageOfCachedRows(t *testing.T) {
	long.Medium(t)
	for _, count := range []int{20, protocol.MaxTagRows + 1} {
		t.Run(fmt.Sprint(count), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				rows := families(count, 1)
				var source clustertest.Source
				var cache stringCache
				cache = clustertest.NewCache(t, c.StartClient(), stringOptions{
					Load: func(ctx context.Context, key string) (string, error) {
						if key != "page" {
							return source.Load(ctx, key)
						}
						values, err := cache.GetMany(ctx, rows)
						return values[rows[0]], err
					},
					TagsFor: func(key, _ string) []string {
						if key != "page" {
							return []string{key}
						}
						return rows
					},
				})
				isCached := func() bool {
					_, found, err := cache.Lookup(t.Context(), "page")
					require.NoError(t, err)
					return found
				}
				source.Set("old")
				require.NoError(t, clustertest.Err(cache.GetMany(t.Context(), rows)))
				finishDeletion := startDeleteTag(t, c, rows[0])
				source.Set("new")
				clustertest.GetAll(t, 1, "page", "old", cache)
				require.True(t, isCached())
				finishDeletion()
				clustertest.GetAll(t, 1, "page", "new", cache)

				// The other rows are older than the deletion. The larger page is cached again only
				// when they have been replaced.
				require.Equal(t, count == 20, isCached())
				require.NoError(t, cache.DeleteTag(t.Context(), rows...))
				clustertest.GetAll(t, 1, "page", "new", cache)
				require.True(t, isCached())
			})
		})
	}
}
