package clients

import (
	"fmt"
	"testing"
	"time"

	"github.com/bradfitz/gomemcache/memcache"
	"github.com/stretchr/testify/require"
)

func TestGomemcache(t *testing.T) {
	addrs := start(t, "")
	c := memcache.New(addrs...)
	other := memcache.New(addrs[2])
	require.NoError(t, c.Ping())
	require.NoError(t, c.Set(&memcache.Item{Key: "a", Value: []byte("1"), Flags: 7, Expiration: 100}))
	item, err := other.Get("a")
	require.NoError(t, err)
	require.Equal(t, "1", string(item.Value))
	require.EqualValues(t, 7, item.Flags)
	_, err = c.Get("none")
	require.ErrorIs(t, err, memcache.ErrCacheMiss)

	require.ErrorIs(t, c.Add(&memcache.Item{Key: "a", Value: []byte("2")}), memcache.ErrNotStored)
	require.NoError(t, c.Add(&memcache.Item{Key: "b", Value: []byte("2")}))
	require.ErrorIs(t, c.Replace(&memcache.Item{Key: "none", Value: []byte("2")}), memcache.ErrNotStored)
	require.NoError(t, c.Replace(&memcache.Item{Key: "b", Value: []byte("3")}))
	require.NoError(t, c.Append(&memcache.Item{Key: "b", Value: []byte("4")}))
	require.NoError(t, c.Prepend(&memcache.Item{Key: "b", Value: []byte("2")}))
	items, err := other.GetMulti([]string{"a", "b", "none"})
	require.NoError(t, err)
	require.Len(t, items, 2)
	require.Equal(t, "234", string(items["b"].Value))

	mine, err := c.Get("a")
	require.NoError(t, err)
	theirs, err := other.Get("a")
	require.NoError(t, err)
	mine.Value = []byte("mine")
	theirs.Value = []byte("theirs")
	require.NoError(t, c.CompareAndSwap(mine))
	require.ErrorIs(t, other.CompareAndSwap(theirs), memcache.ErrCASConflict)
	require.NoError(t, c.Delete("a"))
	require.ErrorIs(t, c.Delete("a"), memcache.ErrCacheMiss)
	require.Error(t, c.CompareAndSwap(mine))

	require.NoError(t, c.Set(&memcache.Item{Key: "n", Value: []byte("10")}))
	n, err := other.Increment("n", 5)
	require.NoError(t, err)
	require.EqualValues(t, 15, n)
	n, err = c.Decrement("n", 20)
	require.NoError(t, err)
	require.EqualValues(t, 0, n)
	_, err = c.Increment("none", 1)
	require.ErrorIs(t, err, memcache.ErrCacheMiss)

	require.NoError(t, c.Touch("n", 1))
	require.ErrorIs(t, c.Touch("none", 1), memcache.ErrCacheMiss)
	require.Eventually(t, func() bool {
		_, err := c.Get("n")
		return err == memcache.ErrCacheMiss
	}, 5*time.Second, 50*time.Millisecond)
	item, err = c.GetAndTouch("b", 100)
	require.NoError(t, err)
	require.Equal(t, "234", string(item.Value))

	var keys []string
	for i := range 500 {
		key := fmt.Sprint("many-", i)
		keys = append(keys, key)
		require.NoError(t, c.Set(&memcache.Item{Key: key, Value: []byte(key)}))
	}
	items, err = other.GetMulti(keys)
	require.NoError(t, err)
	require.Len(t, items, len(keys))
	require.NoError(t, c.FlushAll())
	items, err = other.GetMulti(keys)
	require.NoError(t, err)
	require.Empty(t, items)
}
