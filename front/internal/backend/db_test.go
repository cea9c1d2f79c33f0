package backend

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
)

func TestUpdateGivesUpUnderContention(t *testing.T) {
	long.Medium(t)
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

func TestExpiredItemHasCASUnique(t *testing.T) {
	n, err := peercache.Start(t.Context(), peercache.Config{})
	require.NoError(t, err)
	defer n.Close()
	cache, err := peercache.New(n, "c", peercache.Options[Item]{Codec: itemCodec{}})
	require.NoError(t, err)
	for _, life := range []Lifetime{{Expired: true}, {Deadline: time.Unix(1, 0)}} {
		_, unique, err := NewDB(cache, false, nil).Update(t.Context(), "k", func(*Entry) Mutation {
			return ReplaceWith(Item{}, life)
		})
		require.NoError(t, err)
		require.NotZero(t, unique)
	}
}
