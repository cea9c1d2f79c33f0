package ring

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// Key hashes are part of protocol version 1. Members that disagreed on them
// would send requests to the wrong owners.
func TestRingHashGolden(t *testing.T) {
	for _, tt := range []struct {
		cache, key string
		hash       uint64
		shard      int
	}{
		{"users", "", 0xe670c581fb0e721, 230},
		{"users", "42", 0xfa7421ff29005928, 4007},
		{"orders", "42", 0xc320b6401f55d463, 3122},
		{"users", "user:12345", 0x9d8dffba5a3d29a0, 2520},
		{"sessions", "0123456789abcdef0123456789abcdef0123456789abcdef", 0x3b384aeb4e679821, 947},
		{"große", "ключ", 0xbe59ddd730dbb304, 3045},
	} {
		keyspace := Keyspace(tt.cache)
		require.Equal(t, tt.hash, Hash(keyspace, tt.key), "%q %q", tt.cache, tt.key)
		require.Equal(t, tt.shard, ShardOf(keyspace, tt.key))
		require.Equal(t, tt.shard, ShardOfHash(tt.hash))
	}
}

// Keys must be distributed uniformly over the shards, and the shards of equal
// keys in different caches must be independent.
func TestRingHashIsUniform(t *testing.T) {
	const keys = 64 * Shards
	users := Keyspace("users")
	orders := Keyspace("orders")
	count := make([]int, Shards)
	same := 0
	for i := range keys {
		key := fmt.Sprintf("user:%d", i)
		s := ShardOf(users, key)
		count[s]++
		if s == ShardOf(orders, key) {
			same++
		}
	}
	// For a uniform hash, each count has mean and variance 64, and the
	// chi-squared statistic has mean 4,095 and standard deviation 90.
	chi := 0.0
	for _, c := range count {
		chi += float64((c-64)*(c-64)) / 64
	}
	require.InDelta(t, Shards-1, chi, 5*90)
	require.InDelta(t, 64, same, 5*8)
	require.NotEqual(t, Hash(users, "orders"), Hash(orders, "users"))
}
