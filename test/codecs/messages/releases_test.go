package messages

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/test/codecs/messages/opaquepb"
)

const price = `cents: 1999 stock: 3`

// withReleases runs test with one cache in two processes, which have different value types.
func withReleases[Old, New any](t *testing.T, test func(*testing.T, *peercache.Cache[Old], *peercache.Cache[New])) {
	synctest.Test(t, func(t *testing.T) {
		cluster := peercachetest.NewCluster(t, 2)
		old, err := peercache.New(cluster.Nodes[0], "prices", peercache.Options[Old]{})
		require.NoError(t, err)
		next, err := peercache.New(cluster.Nodes[1], "prices", peercache.Options[New]{})
		require.NoError(t, err)
		test(t, old, next)
	})
}

func testWrittenValue[Old, New proto.Message](t *testing.T) {
	withReleases(t, func(t *testing.T, old *peercache.Cache[Old], next *peercache.Cache[New]) {
		require.NoError(t, old.Set(t.Context(), "key", parse[Old](t, price)))
		got, err := next.Get(t.Context(), "key")
		require.NoError(t, err)
		requireSame(t, parse[New](t, price), got)
	})
}

func TestValueWrittenByOtherRelease(t *testing.T) {
	t.Run("removed", testWrittenValue[*opaquepb.Price, *opaquepb.PriceWithoutDiscount])
	t.Run("inserted", testWrittenValue[*opaquepb.PriceWithoutDiscount, *opaquepb.Price])
	t.Run("reordered", testWrittenValue[*opaquepb.Price, *opaquepb.PriceReordered])
}

func testLoadedValue[Old, New proto.Message](t *testing.T, wantReload bool) {
	withReleases(t, func(t *testing.T, old *peercache.Cache[Old], next *peercache.Cache[New]) {
		_, err := old.GetOrLoad(t.Context(), "key", func(context.Context) (Old, error) {
			return parse[Old](t, price), nil
		})
		require.NoError(t, err)
		synctest.Wait() // The owners receive the value.
		reloaded := false
		got, err := next.GetOrLoad(t.Context(), "key", func(context.Context) (New, error) {
			reloaded = true
			return parse[New](t, price), nil
		})
		require.NoError(t, err)
		requireSame(t, parse[New](t, price), got)
		require.Equal(t, wantReload, reloaded)
	})
}

func TestValueLoadedByOtherRelease(t *testing.T) {
	testLoadedValue[*opaquepb.Price, *opaquepb.PriceReordered](t, false)
	testLoadedValue[*opaquepb.Price, *opaquepb.PriceWithoutDiscount](t, true)
	testLoadedValue[*opaquepb.PriceWithoutDiscount, *opaquepb.Price](t, true)
}
