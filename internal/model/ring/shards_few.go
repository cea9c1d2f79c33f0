//go:build fewshards

package ring

// The fewshards build tag reduces the number of shards to speed up cluster
// tests. It is not for production use.
const shardBits = 9
