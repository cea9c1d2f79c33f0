package status

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// Only one member has the caches open, so most keys have a primary that does not.
func TestPageShowsValuesThatAreNotCached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := peercachetest.NewCluster(t, 3, func(_ int, c *peercache.Config) { c.MaxValueBytes = 100 }).Nodes
		rows, err := peercache.New(nodes[0], "rows", peercache.Options[[]any]{})
		require.NoError(t, err)
		pages, err := peercache.New(nodes[0], "pages", peercache.Options[string]{})
		require.NoError(t, err)
		const keys = 10
		for i := range keys {
			_, err = rows.GetOrLoad(t.Context(), fmt.Sprint(i), func(context.Context) ([]any, error) {
				return []any{make(chan int)}, nil
			})
			require.NoError(t, err)
			_, err = pages.GetOrLoad(t.Context(), fmt.Sprint(i), func(context.Context) (string, error) {
				return strings.Repeat("x", 101), nil
			})
			require.NoError(t, err)
		}
		require.EqualValues(t, keys, rows.Stats().EncodeErrors)
		require.EqualValues(t, keys, pages.Stats().LoadsTooLarge)
		require.NoError(t, pages.Set(t.Context(), "k", "text"))
		numbers, err := peercache.New(nodes[1], "pages", peercache.Options[int]{})
		require.NoError(t, err)
		_, err = numbers.Get(t.Context(), "k")
		require.Error(t, err)

		for _, isRecent := range []bool{true, false} {
			text := request(Handler(nodes[2], Options{}), "GET", "/", "Accept", "text/html").Body.String()
			for _, problem := range []string{
				"cache rows cannot encode loaded values",
				"cache pages is loading values that are too large",
				"cache pages cannot decode cached values",
			} {
				require.Equal(t, isRecent, strings.Contains(text, problem), problem)
			}
			time.Sleep(time.Minute)
		}
	})
}
