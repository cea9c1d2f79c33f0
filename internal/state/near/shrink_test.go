package near

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The hash tables shrink with the cache, so hot keys survive even if the new
// capacity is smaller than the old tables.
func TestShrinkingKeepsHotKeys(t *testing.T) {
	n := newTyped[[]byte](8<<20, stoppedClock)
	keys := testKeys(50_000)
	for _, k := range keys {
		n.add(k.hash, k.key, nil, 8)
	}
	readHotKeys := func() (hits int) {
		for _, k := range keys[:500] {
			if _, ok := n.read(k.hash, k.key); ok {
				hits++
			}
		}
		return hits
	}
	before := readHotKeys()
	for limit := int64(8 << 20); limit > 256<<10; limit -= limit / 8 {
		for range maxUses {
			readHotKeys()
		}
		n.SetMaxBytes(limit)
		require.LessOrEqual(t, n.Bytes(), limit)
	}
	checkNear(t, n)
	require.Greater(t, readHotKeys(), before*9/10)
}

func TestFrequenciesSurviveSmallResizes(t *testing.T) {
	n := newTyped[[]byte](1<<20, stoppedClock)
	frequencies := newFrequencyTable(1 << 20)
	n.frequencies.Store(frequencies)
	for _, limit := range []int64{1<<20 + 1, 1<<20 - 1, 600 << 10, 2 << 20} {
		n.SetMaxBytes(limit)
		require.Same(t, frequencies, n.frequencies.Load())
	}
	n.SetMaxBytes(64 << 10)
	require.Nil(t, n.frequencies.Load())
}
