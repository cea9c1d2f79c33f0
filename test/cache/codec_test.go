package cache

import (
	"context"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// repeatedRows returns 100 KB of data whose encoding takes 100 MB.
func repeatedRows() []*row { return slices.Repeat([]*row{{strings.Repeat("x", 100_000)}}, 1000) }

func TestEncodingStopsNearTheLimit(t *testing.T) {
	long.Medium(t)
	rows := repeatedRows()
	cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), peercache.Options[[]*row]{
		Load: func(context.Context, string) ([]*row, error) { return rows, nil },
	})
	requireRows := func(got []*row, err error) {
		require.NoError(t, err)
		require.Len(t, got, len(rows))
	}
	load := func(context.Context) ([]*row, error) { return rows, nil }
	for name, call := range map[string]func(){
		"Set":       func() { require.ErrorIs(t, cache.Set(t.Context(), "k", rows), peercache.ErrTooLarge) },
		"Get":       func() { requireRows(cache.Get(t.Context(), "k")) },
		"GetOrLoad": func() { requireRows(cache.GetOrLoad(t.Context(), "k", load)) },
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		call()
		runtime.ReadMemStats(&after)
		allocated := (after.TotalAlloc - before.TotalAlloc) >> 20
		t.Logf("%s allocates %d MiB", name, allocated)
		require.Less(t, allocated, uint64(100), name)
	}
	stats := cache.Stats()
	require.EqualValues(t, 2, stats.Loads)
	require.EqualValues(t, 2, stats.LoadsTooLarge)
	require.Zero(t, stats.EncodeErrors+stats.LoadErrors)
	require.Len(t, peercache.Clone(rows[:300]), 300)
}

// Member 3 has no loader, so it delegates its loads.
func TestValueWithoutEncodingIsReturnedEverywhere(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		value := row{strings.Repeat("x", 30<<20)}
		opts := peercache.Options[row]{Load: func(context.Context, string) (row, error) {
			time.Sleep(time.Millisecond)
			return value, nil
		}}
		c := peercachetest.NewCluster(t, 4)
		keys := append(clustertest.KeysOf(c, 2, 0, 1), clustertest.KeyOf(c, 3, 1))
		for _, node := range c.Nodes[:3] {
			cache := clustertest.NewCache(t, node, opts)
			var wg sync.WaitGroup
			for _, key := range slices.Repeat(keys, 3) {
				wg.Go(func() {
					got, err := cache.Get(t.Context(), key)
					assert.NoError(t, err)
					assert.True(t, got == value)
				})
			}
			wg.Wait()
			values, err := cache.GetMany(t.Context(), keys)
			require.NoError(t, err)
			for _, key := range keys {
				require.True(t, values[key] == value)
			}
			require.Zero(t, cache.Stats().DecodeErrors)
		}
	})
}

func TestCallersShareTheLoadOfALargeStruct(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		value := row{strings.Repeat("x", 30<<20)}
		cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), peercache.Options[row]{})
		var loads atomic.Int64
		var wg sync.WaitGroup
		for range 5 {
			wg.Go(func() {
				got, err := cache.GetOrLoad(t.Context(), "k", func(context.Context) (row, error) {
					loads.Add(1)
					time.Sleep(time.Millisecond)
					return value, nil
				})
				assert.NoError(t, err)
				assert.True(t, got == value)
			})
		}
		wg.Wait()
		require.EqualValues(t, 1, loads.Load())
	})
}

func TestNearCopyIsChargedForDataBesideAMutex(t *testing.T) {
	type sparse struct {
		A, B, C, D string `json:",omitempty"`
	}
	type table struct {
		sync.Mutex
		Rows []sparse
	}
	for _, codec := range []peercache.Codec[*table]{nil, peercache.JSON[*table]()} {
		node := clustertest.StartNode(t, peercache.Config{})
		cache := clustertest.NewCache(t, node, peercache.Options[*table]{Codec: codec})
		require.NoError(t, cache.Set(t.Context(), "k", &table{Rows: make([]sparse, 1000)}))
		for range 10 {
			require.NoError(t, clustertest.Err(cache.Get(t.Context(), "k")))
		}
		require.GreaterOrEqual(t, cache.Stats().NearBytes, int64(1000*reflect.TypeFor[sparse]().Size()))
	}
}

func TestRefusedWriteKeepsTheOldValue(t *testing.T) {
	for _, model := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		t.Run(model.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
				all := clustertest.NewCaches(t, c, peercache.Options[[]any]{Consistency: model})
				old := []any{"old"}
				large := []any{strings.Repeat("x", 17<<20)}
				require.NoError(t, all[0].Set(ctx, "k", old))

				require.ErrorIs(t, all[0].Set(ctx, "k", large), peercache.ErrTooLarge)
				require.ErrorContains(t, all[0].Set(ctx, "k", []any{row{}}), "peercache.JSON")
				err := all[0].SetMany(ctx, map[string][]any{"k": large, "other": old})
				require.ErrorIs(t, err, peercache.ErrTooLarge)
				_, err = all[0].Update(ctx, "k", func([]any, bool) ([]any, error) { return large, nil })
				require.ErrorIs(t, err, peercache.ErrTooLarge)

				got, err := all[1].GetMany(ctx, []string{"k", "other"})
				require.NoError(t, err)
				require.Equal(t, map[string][]any{"k": old, "other": old}, got)
			})
		})
	}
}

func TestUpdateByAnOldReleaseErasesNewerFields(t *testing.T) {
	type newRow struct{ Name, Locale string }
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		oldRelease := clustertest.NewCache(t, c.Nodes[0], peercache.Options[row]{})
		newRelease := clustertest.NewCache(t, c.Nodes[1], peercache.Options[newRow]{})
		require.NoError(t, newRelease.Set(t.Context(), "k", newRow{"Ada", "de"}))
		_, err := oldRelease.Update(t.Context(), "k", func(r row, _ bool) (row, error) { return r, nil })
		require.NoError(t, err)
		got, err := newRelease.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, newRow{Name: "Ada"}, got)
	})
}

type row struct{ Name string }
