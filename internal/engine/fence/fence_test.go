package fence

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAbortsOnlyAffectedRequests(t *testing.T) {
	ctx := t.Context()
	var table Table
	add := func(cache string, keys ...string) *atomic.Int64 {
		aborts := new(atomic.Int64)
		table.Add(&Abandoned{Cache: cache, Keys: keys, TTL: time.Hour, Abort: func(context.Context) error {
			aborts.Add(1)
			return nil
		}})
		return aborts
	}
	ab := add("users", "a", "b")
	c := add("users", "c")
	wholeCache := add("users")
	otherCache := add("orders", "a")
	aborts := func() []int64 { return []int64{ab.Load(), c.Load(), wholeCache.Load(), otherCache.Load()} }

	require.NoError(t, table.BeforeWrite(ctx, "users", "a", "b"))
	require.Equal(t, []int64{1, 0, 1, 0}, aborts())
	require.NoError(t, table.BeforeClear(ctx, "users"))
	require.Equal(t, []int64{1, 1, 1, 0}, aborts())
	require.NoError(t, table.BeforeClear(ctx, "orders"))
	require.True(t, table.Empty())
	require.Empty(t, table.byTarget)
}

func TestWaitsUntilExpiryIfTheAbortHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var table Table
		table.Add(&Abandoned{Cache: "users", TTL: 2 * time.Second, Abort: func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		}})
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorIs(t, table.BeforeClear(ctx, "users"), context.DeadlineExceeded)
		require.False(t, table.Empty())

		require.NoError(t, table.BeforeClear(t.Context(), "users"))
		require.Equal(t, 2*time.Second, time.Since(start))
		require.True(t, table.Empty())
	})
}

func TestRequestsExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var table Table
		table.Add(&Abandoned{Cache: "users", Keys: []string{"a", "a"}, TTL: time.Second})
		synctest.Sleep(2 * time.Second)
		require.True(t, table.Empty())
		require.Empty(t, table.byTarget)
	})
}
