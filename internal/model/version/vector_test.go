package version

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestVectorEntryMatchesSet adds spans in random order and compares the result
// with a plain set of numbers.
func TestVectorEntryMatchesSet(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		var s VectorEntry
		seen := make(map[uint64]bool)
		for range 1 + random.IntN(40) {
			first := 1 + random.Uint64N(30)
			n := Span{first, first + random.Uint64N(3)}
			s.Add(n)
			for i := n.First; i <= n.Last; i++ {
				seen[i] = true
			}
		}
		upTo := uint64(0)
		for seen[upTo+1] {
			upTo++
		}
		require.Equal(t, upTo, s.UpTo)
		held := make(map[uint64]bool)
		for i := uint64(1); i <= s.UpTo; i++ {
			held[i] = true
		}
		last := s.UpTo
		for _, b := range s.Beyond {
			require.Greater(t, b.First, last+1, "spans must not be adjacent")
			for last = b.First; last < b.Last; last++ {
				held[last] = true
			}
			held[last] = true
		}
		require.Equal(t, seen, held)
	}
}

func TestVectorEntryDropsExcessSpans(t *testing.T) {
	var s VectorEntry
	for i := range uint64(3 * MaxSpans) {
		s.Add(Span{10 + 2*i, 10 + 2*i})
	}
	require.Len(t, s.Beyond, MaxSpans)
	s.Add(Span{1, 9 + 2*MaxSpans})
	require.Equal(t, uint64(9+2*MaxSpans), s.UpTo, "dropped spans must leave a gap")
}
