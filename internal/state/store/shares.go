package store

import (
	"cmp"
	"slices"
	"sort"
)

// A nearClaim is one near cache's claim on the memory for near caches.
type nearClaim struct {
	reg    *Registration
	bytes  int64   // current size of the near cache
	weight float64 // priority relative to other claims; positive
	limit  int64   // size limit, set by divideNear
}

// level returns the claim's size relative to its weight.
func (c *nearClaim) level() float64 { return float64(c.bytes) / c.weight }

// divideNear sets the limit of each claim, and reorders the claims. A claim's
// limit is the share of total that it would get under weighted max-min fairness
// if it kept growing and all other claims kept their sizes.
//
// Unused memory is therefore offered to every near cache at the same time,
// and the limits may add up to more than total. No limit is below its claim's
// size unless the sizes exceed total. In that case, the claims that are largest
// relative to their weights lose exactly the excess.
func divideNear(claims []nearClaim, total int64) {
	slices.SortFunc(claims, func(a, b nearClaim) int { return cmp.Compare(a.level(), b.level()) })
	// The claims are sorted by bytes per weight. If claim k is the first that
	// exceeds its fair share, the earlier claims keep their bytesBefore[k] bytes.
	// The other claims, whose weights add up to weightFrom[k], divide the
	// remainder.
	n := len(claims)
	bytesBefore := make([]int64, n+1)
	weightFrom := make([]float64, n+1)
	for k := range n {
		bytesBefore[k+1] = bytesBefore[k] + claims[k].bytes
		weightFrom[n-1-k] = weightFrom[n-k] + claims[n-1-k].weight
	}
	for i := range claims {
		c := &claims[i]
		remainder := func(k int) (bytes, weight float64) {
			if i < k { // claim i keeps growing, so it always shares the remainder
				return float64(total - bytesBefore[k] + c.bytes), weightFrom[k] + c.weight
			}
			return float64(total - bytesBefore[k]), weightFrom[k]
		}
		bytes, weight := remainder(sort.Search(n, func(k int) bool {
			bytes, weight := remainder(k)
			return claims[k].level()*weight >= bytes
		}))
		c.limit = int64(bytes * (c.weight / weight))
	}
}
