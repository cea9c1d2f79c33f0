package backend

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

func TestUpdateGivesUpUnderContention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, err := peercache.Start(t.Context(), peercache.Config{})
		require.NoError(t, err)
		defer n.Close()
		cache, err := peercache.New(n, "c", peercache.Options[Item]{Codec: itemCodec{}})
		require.NoError(t, err)
		_, _, err = NewDB(cache, false, nil).Update(t.Context(), "k", func(*Entry) Mutation {
			require.NoError(t, cache.Set(t.Context(), "k", Item{}))
			return Mutation{Action: Delete}
		})
		require.ErrorIs(t, err, ErrContended)
	})
}

type itemCodec struct{}

func (itemCodec) Append(dst []byte, it Item) ([]byte, error) { return AppendItem(dst, it), nil }
func (itemCodec) Decode(data []byte) (Item, error)           { return DecodeItem(data) }

func TestWallExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		n, err := peercache.Start(ctx, peercache.Config{MaxValueBytes: 4096})
		require.NoError(t, err)
		defer n.Close()
		cache, err := peercache.New(n, "c", peercache.Options[Item]{Codec: itemCodec{}})
		require.NoError(t, err)
		db, life := NewDB(cache, false, nil), Lifetime{Deadline: time.Now().Add(time.Minute)}
		requireExpiry := func(want time.Time) {
			t.Helper()
			entry, err := db.Lookup(ctx, "k")
			require.NoError(t, err)
			require.Equal(t, want.UnixMilli(), entry.WallExpiry().UnixMilli())
		}

		require.NoError(t, db.Set(ctx, "k", Item{Value: make([]byte, 4095)}, life), "the largest value still fits")
		requireExpiry(life.Deadline)

		// Go code changes the expiry without updating Item.Deadline.
		require.NoError(t, db.Set(ctx, "k", Item{}, life))
		require.NoError(t, cache.Touch(ctx, "k", time.Hour))
		requireExpiry(time.Now().Add(time.Hour))
		require.NoError(t, cache.Touch(ctx, "k", 0))
		requireExpiry(time.Time{})
	})
}
