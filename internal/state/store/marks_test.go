package store

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/version"
)

func TestVectors(t *testing.T) {
	a, b := &Vectors{self: 1}, &Vectors{self: 2}
	for range 3 {
		a.Number(7)
	}
	require.Equal(t, []version.Mark{{Stamper: 1, UpTo: 3}}, a.Marks(7))
	require.Empty(t, a.Marks(8))
	b.Saw(7, 0, 1, 1)
	b.Saw(7, 0, 1, 3)
	require.False(t, version.Covers(b.Marks(7), a.Marks(7)), "the second write is missing")
	require.True(t, version.Covers(a.Marks(7), b.Marks(7)))
	b.Saw(7, 0, 1, 2)
	require.True(t, version.Covers(b.Marks(7), a.Marks(7)))

	a.Drop(7)
	require.Empty(t, a.Marks(7))
	require.Equal(t, uint64(4), a.Number(7), "a number is not given twice")
	require.Equal(t, []version.Mark{{Stamper: 1, Beyond: []version.Span{{First: 4, Last: 4}}}}, a.Marks(7), "those before it are gone")
	require.False(t, version.Covers(b.Marks(7), a.Marks(7)), "what is out of turn counts")
	a.Adopt(7, b.Marks(7))
	require.Equal(t, []version.Mark{{Stamper: 1, UpTo: 4, Beyond: []version.Span{}}}, a.Marks(7))
}

// 1. A write is applied. 2. Its shard is dropped. 3. It is marked.
func TestWriteThatGoesWithItsShardLeavesNoMark(t *testing.T) {
	v := &Vectors{self: 1}
	before := v.Dropped(7)
	v.Drop(7)
	v.Saw(7, before, 2, 1)
	require.Empty(t, v.Marks(7))
	v.Saw(7, v.Dropped(7), 2, 1)
	require.Len(t, v.Marks(7), 1)
}

func TestVectorsForgetTheOldestStamper(t *testing.T) {
	v := &Vectors{self: 1000}
	for i := range uint64(version.MaxStampers + 1) {
		v.Saw(0, 0, 1+i, 1)
	}
	marks := v.Marks(0)
	require.Len(t, marks, version.MaxStampers)
	require.True(t, version.Covers(marks, []version.Mark{{Stamper: 2, UpTo: 1}, {Stamper: version.MaxStampers + 1, UpTo: 1}}))
	require.False(t, version.Covers(marks, []version.Mark{{Stamper: 1, UpTo: 1}}))
}
