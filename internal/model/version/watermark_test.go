package version

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func watermarkAt(cache, key uint32, time uint64) Watermark {
	return Watermark{Scope{cache, key}, Version{Time: time}}
}

// After any widening or merging, a key's watermark must be at least the key's
// latest discarded version. While capacity suffices, the two must be equal.
func TestWatermarksMatchModel(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 0))
		capacity := r.IntN(MaxWatermarks + 1)
		caches := 1 + r.Uint32N(8)
		keys := 1 + r.Uint32N(12)
		var replicas [2]Watermarks
		discarded := make(map[Scope]Version)
		for range r.IntN(200) {
			watermark := watermarkAt(r.Uint32N(caches), 1+r.Uint32N(keys), r.Uint64N(100))
			replicas[r.IntN(2)].Raise(watermark, capacity)
			discarded[watermark.Scope] = Later(discarded[watermark.Scope], watermark.At)
		}
		f := replicas[0]
		f.Merge(replicas[1], capacity)
		require.LessOrEqual(t, len(f.Scoped), capacity)
		for scope, last := range discarded {
			require.GreaterOrEqual(t, f.Of(scope).Time, last.Time, "seed %d", seed)
			if len(discarded) <= capacity {
				require.Equal(t, last, f.Of(scope), "seed %d", seed)
			}
		}
	}
}

func TestBusyCacheDoesNotRaiseOtherWatermarks(t *testing.T) {
	const quiet, busy, capacity = 1, 2, 8
	var f Watermarks
	f.Raise(watermarkAt(quiet, 1, 1), capacity)
	for i := range uint32(1000) {
		f.Raise(watermarkAt(busy, 1+i, uint64(2+i)), capacity)
	}
	require.EqualValues(t, 1, f.Of(Scope{quiet, 1}).Time)
	require.Zero(t, f.Of(Scope{quiet, 2}))
	require.Less(t, f.Of(Scope{busy, 5000}).Time, uint64(1000), "the newest watermarks must still be per key")
}
