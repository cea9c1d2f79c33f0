package store

import (
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/version"
)

func TestVectors(t *testing.T) {
	a := &Vectors{self: 1}
	b := &Vectors{self: 2}
	for range 3 {
		a.NextSeq(7)
	}
	require.Equal(t, []version.VectorEntry{{Origin: 1, UpTo: 3}}, a.VersionVector(7))
	require.Empty(t, a.VersionVector(8))
	b.Record(7, 0, 1, 1)
	b.Record(7, 0, 1, 3)
	require.False(t, version.Covers(b.VersionVector(7), a.VersionVector(7)), "the second write is missing")
	require.True(t, version.Covers(a.VersionVector(7), b.VersionVector(7)))
	b.Record(7, 0, 1, 2)
	require.True(t, version.Covers(b.VersionVector(7), a.VersionVector(7)))

	a.Drop(7)
	require.Empty(t, a.VersionVector(7))
	require.Equal(t, uint64(4), a.NextSeq(7), "sequence numbers must not be reused")
	require.Equal(
		t,
		[]version.VectorEntry{{Origin: 1, Beyond: []version.Span{{First: 4, Last: 4}}}},
		a.VersionVector(7),
		"earlier writes were dropped with the shard",
	)
	require.False(t, version.Covers(b.VersionVector(7), a.VersionVector(7)), "writes after a gap must be compared")
	a.Merge(7, b.VersionVector(7))
	require.Equal(t, []version.VectorEntry{{Origin: 1, UpTo: 4, Beyond: []version.Span{}}}, a.VersionVector(7))
}

// A write must not be added to the version vector if its shard is dropped
// between applying the write and recording it.
func TestWriteDroppedWithShardIsNotRecorded(t *testing.T) {
	v := &Vectors{self: 1}
	before := v.DropCount(7)
	v.Drop(7)
	v.Record(7, before, 2, 1)
	require.Empty(t, v.VersionVector(7))
	v.Record(7, v.DropCount(7), 2, 1)
	require.Len(t, v.VersionVector(7), 1)
}

func TestVectorsForgetLeastRecentOrigin(t *testing.T) {
	v := &Vectors{self: 1000}
	for i := range uint64(version.MaxOrigins + 1) {
		v.Record(0, 0, 1+i, 1)
	}
	vector := v.VersionVector(0)
	require.Len(t, vector, version.MaxOrigins)
	require.True(
		t,
		version.Covers(vector, []version.VectorEntry{{Origin: 2, UpTo: 1}, {Origin: version.MaxOrigins + 1, UpTo: 1}}),
	)
	require.False(t, version.Covers(vector, []version.VectorEntry{{Origin: 1, UpTo: 1}}))
}

// Replicas that received the same writes in a slightly different order forget different
// origins. They must not repair each other.
func TestFullVectorsWithTheSameWritesCoverEachOther(t *testing.T) {
	a := &Vectors{self: 1}
	b := &Vectors{self: 2}
	a.Record(0, 0, 3, 1)
	for origin := uint64(10); origin < 10+version.MaxOrigins; origin++ {
		a.Record(0, 0, origin, 1)
		b.Record(0, 0, origin, 1)
		if origin == 10 {
			b.Record(0, 0, 3, 1)
		}
	}
	require.True(t, version.Covers(a.VersionVector(0), b.VersionVector(0)))
	require.True(t, version.Covers(b.VersionVector(0), a.VersionVector(0)))
}

// Three replicas stay up while thousands of other origins come and go. After each
// partition, the repairs must end, and every replica must have every write.
func TestRepairsConvergeAfterManyOrigins(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	vectors := []*Vectors{{self: 1}, {self: 2}, {self: 3}}
	lastOrigin := uint64(len(vectors))
	for round := range 500 {
		stored := []map[int]bool{{}, {}, {}}
		sides := []int{rng.IntN(3), rng.IntN(3), rng.IntN(3)}
		writes := rng.IntN(1 << rng.IntN(9))
		for write := range writes {
			at := rng.IntN(1 + rng.IntN(3))
			lastOrigin++
			origin := lastOrigin
			seq := uint64(1)
			if rng.IntN(2+round%30) == 0 {
				origin = vectors[at].self
				seq = vectors[at].NextSeq(0)
			}
			for i, v := range vectors {
				if sides[i] == sides[at] {
					stored[i][write] = true
					v.Record(0, 0, origin, seq)
				}
			}
		}
		for passes, repaired := 0, true; repaired; passes++ {
			require.Less(t, passes, 10, "round %d: the repairs do not end", round)
			repaired = false
			for _, pair := range rng.Perm(9) {
				to := pair / 3
				from := pair % 3
				if source := vectors[from].VersionVector(0); !version.Covers(vectors[to].VersionVector(0), source) {
					maps.Copy(stored[to], stored[from])
					vectors[to].Merge(0, source)
					repaired = true
				}
			}
		}
		for i := range stored {
			require.Len(t, stored[i], writes, "round %d, replica %d", round, i)
		}
	}
}
