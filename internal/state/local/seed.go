package local

import "github.com/peercache/peercache/internal/model/ring"

// NodeSeed returns a value for [Options].Seed that makes a node's placement
// repeatable in tests. The placement depends on the cluster's seed, the node's
// index and the number of times that the node was started before, so a restarted
// node gets different shards, as it does in production.
func NodeSeed(clusterSeed uint64, index, earlierStarts int) uint64 {
	node := uint64(index+1)<<32 | uint64(earlierStarts)
	return ring.Mix(ring.Mix(clusterSeed) + node)
}
