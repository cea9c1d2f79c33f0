package store

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/version"
)

func TestVectors(t *testing.T) {
	a, b := &Vectors{self: 1}, &Vectors{self: 2}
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

func TestVectorsDropOldestOrigin(t *testing.T) {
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
