package lru_test

import (
	"testing"

	original "github.com/golang/groupcache/lru"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/groupcache/lru"
)

var (
	_ func(int) *lru.Cache = lru.New
	_ *original.Cache      = (*lru.Cache)(nil)
	_ original.Key         = lru.Key(nil)
)

func TestCache(t *testing.T) {
	var evicted []lru.Key
	c := lru.New(2)
	c.OnEvicted = func(key lru.Key, _ any) { evicted = append(evicted, key) }
	require.Equal(t, 2, c.MaxEntries)
	for _, key := range []string{"a", "b", "c"} {
		c.Add(key, key+"!")
	}
	require.Equal(t, []lru.Key{"a"}, evicted)
	value, ok := c.Get("b")
	require.True(t, ok)
	require.Equal(t, "b!", value)
	c.RemoveOldest()
	_, ok = c.Get("c")
	require.False(t, ok, "c should have been evicted as the least recently used key")
	c.Remove("b")
	require.Zero(t, c.Len())
	c.Add("d", 4)
	c.Clear()
	require.Zero(t, c.Len())
}
