package recipes

import (
	"context"
	"errors"
	"time"

	"github.com/vikstrous/dataloadgen"

	"github.com/peercache/peercache"
)

// NewLoader returns a loader for one request. The query reads several rows at
// once, as in "WHERE id = ANY($1)", and omits the rows that do not exist.
func NewLoader[V any](
	cache *peercache.Cache[V],
	query func(ctx context.Context, ids []string) (map[string]V, error),
) *dataloadgen.Loader[string, V] {
	fetch := func(ctx context.Context, ids []string) (map[string]V, error) {
		rows, err := cache.GetManyOrLoad(ctx, ids, query)
		if failed, ok := errors.AsType[*peercache.KeysError](err); ok {
			// Fail only these keys, and return the rows of the other keys.
			return rows, dataloadgen.MappedFetchError[string](failed.Errs)
		}
		return rows, err
	}
	return dataloadgen.NewMappedLoader(fetch,
		dataloadgen.WithWait(time.Millisecond),
		dataloadgen.WithBatchCapacity(500),
		dataloadgen.WithoutCache(), // The loader's own cache would not see a Delete.
	)
}
