package consistenthash_test

import (
	"strconv"
	"testing"

	original "github.com/golang/groupcache/consistenthash"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/groupcache/consistenthash"
)

var (
	_ func(int, consistenthash.Hash) *consistenthash.Map = consistenthash.New
	_ *original.Map                                      = (*consistenthash.Map)(nil)
	_ original.Hash                                      = consistenthash.Hash(nil)
)

func TestMap(t *testing.T) {
	ring := consistenthash.New(3, func(key []byte) uint32 {
		n, err := strconv.Atoi(string(key))
		require.NoError(t, err)
		return uint32(n)
	})
	require.True(t, ring.IsEmpty())
	ring.Add("6", "4", "2") // positions 2, 4, 6, 12, 14, 16, 22, 24, 26
	require.False(t, ring.IsEmpty())
	for key, want := range map[string]string{"2": "2", "11": "2", "23": "4", "27": "2"} {
		require.Equal(t, want, ring.Get(key), key)
	}
}
