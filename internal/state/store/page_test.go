package store

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestShardPaging checks that pages respect the size limit for any mix of entry
// sizes, and that every entry appears on a page.
func TestShardPaging(t *testing.T) {
	long.Test(t)
	rng := rand.New(rand.NewPCG(1, 1))
	for range 8 {
		type item struct {
			place uint64
			size  int
		}
		var items []item
		for range 1 + rng.IntN(150) {
			size := 1 + rng.IntN(100<<10)
			if rng.IntN(20) == 0 {
				size = 1 + rng.IntN(6<<20)
			}
			items = append(items, item{1 + rng.Uint64N(positionLimit-1), size})
		}
		seen := make(map[uint64]int)
		for after, pages := uint64(0), 0; ; pages++ {
			require.LessOrEqual(t, pages, len(items))
			c := ShardPage{MaxBytes: MaxPageBytes, AllowOversize: true}
			for _, it := range items {
				if it.place >= after && c.Accepts(it.place) {
					c.Add(it.place, append(c.Records, make([]byte, it.size)...))
				}
			}
			c.Trim()
			size := 0
			for _, p := range c.Parts {
				require.True(t, c.Limit == 0 || p.position < c.Limit)
				require.GreaterOrEqual(t, p.position, after)
				seen[p.position] = p.size
				size += p.size
			}
			require.Len(t, c.Records, size)
			require.True(t, size <= MaxPageBytes || len(c.Parts) == 1)
			if c.Limit == 0 {
				break
			}
			require.NotEmpty(t, c.Parts)
			after = c.Limit
		}
		for _, it := range items {
			require.Equal(t, it.size, seen[it.place])
		}
	}
}
