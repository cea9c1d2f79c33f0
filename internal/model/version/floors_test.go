package version

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func floorAt(cache, key uint32, time uint64) Floor {
	return Floor{Scope{cache, key}, Version{Time: time}}
}

// Whatever is widened or merged, the floor of a key is never below what was forgotten of it. While there is room it is just that.
func TestFloorsAgainstAMap(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 0))
		room, caches, keys := r.IntN(MaxFloors+1), 1+r.Uint32N(8), 1+r.Uint32N(12)
		var sides [2]Floors
		forgotten := make(map[Scope]Version)
		for range r.IntN(200) {
			floor := floorAt(r.Uint32N(caches), 1+r.Uint32N(keys), r.Uint64N(100))
			sides[r.IntN(2)].Raise(floor, room)
			forgotten[floor.Scope] = Later(forgotten[floor.Scope], floor.At)
		}
		f := sides[0]
		f.Merge(sides[1], room)
		require.LessOrEqual(t, len(f.Some), room)
		for scope, last := range forgotten {
			require.GreaterOrEqual(t, f.Of(scope).Time, last.Time, "seed %d", seed)
			if len(forgotten) <= room {
				require.Equal(t, last, f.Of(scope), "seed %d", seed)
			}
		}
	}
}

func TestCacheThatForgetsMuchSparesOthers(t *testing.T) {
	const quiet, busy, room = 1, 2, 8
	var f Floors
	f.Raise(floorAt(quiet, 1, 1), room)
	for i := range uint32(1000) {
		f.Raise(floorAt(busy, 1+i, uint64(2+i)), room)
	}
	require.EqualValues(t, 1, f.Of(Scope{quiet, 1}).Time)
	require.Zero(t, f.Of(Scope{quiet, 2}))
	require.Less(t, f.Of(Scope{busy, 5000}).Time, uint64(1000), "the last ones are still those of their keys")
}
