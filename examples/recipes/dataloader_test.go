package recipes

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vikstrous/dataloadgen"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// A table is a database table that records its queries.
type table struct {
	rows    map[string]string
	err     error
	queries [][]string
}

func (db *table) query(_ context.Context, ids []string) (map[string]string, error) {
	db.queries = append(db.queries, slices.Sorted(slices.Values(ids)))
	if db.err != nil {
		return nil, db.err
	}
	rows := map[string]string{}
	for _, id := range ids {
		if row, ok := db.rows[id]; ok {
			rows[id] = row
		}
	}
	return rows, nil
}

func TestDataloader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		db := &table{rows: map[string]string{"1": "Ada", "2": "Alan", "3": "Grace", "4": "Edith"}}
		var caches []*peercache.Cache[string]
		for _, node := range peercachetest.NewCluster(t, 3).Nodes {
			cache, err := peercache.New(node, "users", peercache.Options[string]{
				TTL: time.Hour, NegativeTTL: time.Minute,
			})
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		a := NewLoader(caches[0], db.query)
		b := NewLoader(caches[1], db.query)

		// A batch is one query, and another process queries only the other rows.
		names, err := a.LoadAll(ctx, []string{"1", "2", "1"})
		require.NoError(t, err)
		assert.Equal(t, []string{"Ada", "Alan", "Ada"}, names)
		names, err = b.LoadAll(ctx, []string{"3", "2", "1"})
		require.NoError(t, err)
		assert.Equal(t, []string{"Grace", "Alan", "Ada"}, names)
		for _, loader := range []*dataloadgen.Loader[string, string]{a, b} {
			_, err = loader.Load(ctx, "404")
			assert.ErrorIs(t, err, dataloadgen.ErrNotFound)
		}
		assert.Equal(t, [][]string{{"1", "2"}, {"3"}, {"404"}}, db.queries)

		// A loader sees a Delete, even if it has already returned the row.
		db.rows["1"] = "Ada L."
		require.NoError(t, caches[2].Delete(ctx, "1"))
		name, err := a.Load(ctx, "1")
		require.NoError(t, err)
		assert.Equal(t, "Ada L.", name)

		// A failed query does not fail the cached rows of the same batch.
		db.err = errors.New("database is down")
		cached := b.LoadThunk(ctx, "2")
		uncached := b.LoadThunk(ctx, "4")
		name, err = cached()
		require.NoError(t, err)
		assert.Equal(t, "Alan", name)
		_, err = uncached()
		assert.ErrorIs(t, err, db.err)
	})
}
