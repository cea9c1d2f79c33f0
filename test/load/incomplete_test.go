package load

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
)

// This file tests loaders that return incomplete results without an error once their context
// has ended, like code that does not check sql.Rows.Err.

// carelessSource returns a source that calls wait, and then returns a part of the first row.
func carelessSource(wait func(context.Context)) rowSource {
	return func(ctx context.Context, keys []string) (map[string]string, error) {
		wait(ctx)
		time.Sleep(5 * time.Millisecond)
		return map[string]string{keys[0]: "incomplete"}, nil
	}
}

// waysToWatch lists the ways in which a driver waits for the deadline of a context.
var waysToWatch = map[string]func(context.Context){
	"Done": func(ctx context.Context) { <-ctx.Done() },
	"Err": func(ctx context.Context) {
		for ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
	},
	"Deadline": func(ctx context.Context) {
		deadline, _ := ctx.Deadline()
		time.Sleep(time.Until(deadline))
	},
	"derived context": func(ctx context.Context) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		<-ctx.Done()
	},
}

// requireNothingCached checks that the keys have neither a value nor a cached absence.
func requireNothingCached(t *testing.T, cache *peercache.Cache[string], keys []string) {
	t.Helper()
	time.Sleep(time.Second)
	values, err := cache.GetManyOrLoad(t.Context(), keys, newPooledDatabase(1, 0).query)
	require.NoError(t, err)
	for _, key := range keys {
		require.Equal(t, rowValue(0), values[key], key)
	}
}

func TestResultAfterATimeoutIsNotCached(t *testing.T) {
	const timeout = 100 * time.Millisecond
	for name, wait := range waysToWatch {
		t.Run(name, func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) {
				db := carelessSource(wait)
				opts := peercache.Options[string]{NegativeTTL: time.Hour, LoadTimeout: timeout}
				_, all := startWithSource(t, 2, db, opts)
				keys := keyRange("k", 10)
				values, err := m.read(all[0], db, 2*timeout, keys...)
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.Empty(t, values[keys[0]])
				requireNothingCached(t, all[1], keys)
			})
		})
	}
}

func TestResultAfterAHangUpIsNotCached(t *testing.T) {
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		_, all := startWithSource(t, 2, nil, peercache.Options[string]{NegativeTTL: time.Hour})
		keys := keyRange("k", 10)
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(100*time.Millisecond, cancel)
		_, err := m.readWith(ctx, all[0], carelessSource(waysToWatch["Done"]), keys...)
		require.ErrorIs(t, err, context.Canceled)
		requireNothingCached(t, all[1], keys)
	})
}

func TestResultAfterCloseIsNotCached(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		db := carelessSource(waysToWatch["Done"])
		c, all := startWithSource(t, 2, db, peercache.Options[string]{NegativeTTL: time.Hour})
		keys := clustertest.KeysOf(c, 10, 0)
		time.AfterFunc(100*time.Millisecond, func() { _ = all[0].Close() })
		_, err := all[0].GetMany(t.Context(), keys)
		require.ErrorIs(t, err, peercache.ErrClosed)
		requireNothingCached(t, all[1], keys)
	})
}

func TestFunctionThatIgnoresItsContextFillsTheCache(t *testing.T) {
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		_, all := startWithSource(t, 2, nil, peercache.Options[string]{})
		db := func(_ context.Context, keys []string) (map[string]string, error) {
			time.Sleep(time.Second)
			return map[string]string{keys[0]: "row"}, nil
		}
		_, _ = m.read(all[0], db, 100*time.Millisecond, "k")
		time.Sleep(time.Second)
		clustertest.RequireHeld(t, all, "k", "row")
	})
}
