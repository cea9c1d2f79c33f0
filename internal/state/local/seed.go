package local

import (
	"context"

	"github.com/peercache/peercache/internal/model/ring"
)

type seedKey struct{}

// WithSeed returns a context for peercache.Start that makes a node's placement
// repeatable in tests. The placement depends on the cluster's seed, the node's
// index and the number of times that the node was started before, so a restarted
// node gets different shards, as it does in production.
func WithSeed(ctx context.Context, clusterSeed uint64, index, earlierStarts int) context.Context {
	node := uint64(index+1)<<32 | uint64(earlierStarts)
	return context.WithValue(ctx, seedKey{}, ring.Mix(ring.Mix(clusterSeed)+node))
}

// SeedFrom returns the value for [Options].Seed that [WithSeed] stored in ctx, or
// 0 if there is none.
func SeedFrom(ctx context.Context) uint64 {
	seed, _ := ctx.Value(seedKey{}).(uint64)
	return seed
}
