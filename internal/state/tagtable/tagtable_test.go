package tagtable

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A testTable is a Table that records the memory that it has reported.
type testTable struct {
	*Table
	charged int64
}

func newTable(capacity int64) *testTable {
	tt := new(testTable)
	tt.Table = New(func() int64 { return capacity * rowBytes * memoryShare }, func(n int64) { tt.charged += n })
	return tt
}

func deletion(tag protocol.Tag, at uint64) protocol.TagDeletions {
	return protocol.TagDeletions{Rows: []protocol.TagRow{{Tag: tag, DeletedAt: at}}}
}

func (tt *testTable) at(tag protocol.Tag) uint64 { return tt.DeletedAt(protocol.TagsOf(tag)) }

// pull merges the changes of src after the given sequence number. It returns the
// sequence number for the next call.
func (tt *testTable) pull(src *testTable, after uint64) uint64 {
	for {
		page, _ := src.Changes(protocol.SyncTags{After: after, Digest: tt.Digest()})
		tt.Merge(page.Deletions)
		if after = page.Seq; !page.More {
			return after
		}
	}
}

// check verifies the invariants of the table.
func (tt *testTable) check(t *testing.T) {
	t.Helper()
	var digest uint64
	for tag, r := range tt.rows {
		if r.deletedAt <= tt.watermark || r.deletedAt > tt.Latest() {
			t.Fatalf("row at %d is outside (%d, %d]", r.deletedAt, tt.watermark, tt.Latest())
		}
		digest += hashRow(tag, r.deletedAt)
	}
	require.Equal(t, digest, tt.rowDigest)
	require.LessOrEqual(t, len(tt.rows), tt.capacity())
	require.LessOrEqual(t, len(tt.log), 2*len(tt.rows))
	require.EqualValues(t, len(tt.rows)*rowBytes, tt.charged)
}

func TestCovers(t *testing.T) {
	tt := newTable(minRows)
	require.False(t, tt.Covers(protocol.TagsOf(1), 1))
	require.Zero(t, tt.Digest())
	tt.Merge(deletion(1, 10))
	require.True(t, tt.Covers(protocol.TagsOf(1), 10))
	require.True(t, tt.Covers(protocol.TagsOf(2, 1), 9))
	require.False(t, tt.Covers(protocol.TagsOf(1), 11))
	require.False(t, tt.Covers(protocol.TagsOf(2), 9))

	tt.Merge(protocol.TagDeletions{Watermark: 20})
	require.True(t, tt.Covers(protocol.TagsOf(2), 20))
	require.False(t, tt.Covers(protocol.TagsOf(2), 21))
	require.False(t, tt.Covers("", 1), "the watermark does not cover untagged entries")
	require.Zero(t, tt.charged)
}

func TestMergeKeepsTheMaximum(t *testing.T) {
	tt := newTable(minRows)
	tt.Merge(deletion(1, 10))
	tt.Merge(protocol.TagDeletions{Watermark: 5})
	seq, digest := tt.Seq(), tt.Digest()
	for _, old := range []protocol.TagDeletions{{}, {Watermark: 5}, deletion(1, 10), deletion(1, 9), deletion(2, 5)} {
		tt.Merge(old)
		require.Equal(t, seq, tt.Seq(), old)
		require.Equal(t, digest, tt.Digest(), old)
	}
	tt.Merge(deletion(1, 11))
	require.EqualValues(t, 11, tt.at(1))
	require.Greater(t, tt.Seq(), seq)
	require.NotEqual(t, digest, tt.Digest())
}

func TestMergeIsOrderIndependent(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	all := []protocol.TagDeletions{{Watermark: 300}, {Watermark: 600}}
	for range 100 {
		all = append(all, deletion(protocol.Tag(r.IntN(50)), r.Uint64N(1000)))
	}
	digests := make(map[uint64]bool)
	for range 50 {
		r.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		tt := newTable(minRows)
		for _, d := range all {
			tt.Merge(d)
		}
		tt.check(t)
		digests[tt.Digest()] = true
	}
	require.Len(t, digests, 1)
}

func TestDigestDependsOnContents(t *testing.T) {
	digests := map[uint64]bool{0: true}
	for _, d := range []protocol.TagDeletions{
		deletion(1, 2), deletion(2, 1), deletion(1, 1), {Watermark: 1}, {Watermark: 2},
		{Rows: []protocol.TagRow{{Tag: 1, DeletedAt: 3}, {Tag: 2, DeletedAt: 4}}},
		{Rows: []protocol.TagRow{{Tag: 1, DeletedAt: 4}, {Tag: 2, DeletedAt: 3}}},
	} {
		tt := newTable(minRows)
		tt.Merge(d)
		require.False(t, digests[tt.Digest()], d)
		digests[tt.Digest()] = true
	}
}

func TestOverflowCollapsesOldestRows(t *testing.T) {
	tt := newTable(100)
	for i := uint64(1); i <= 101; i++ {
		require.Zero(t, tt.Overflows())
		tt.Merge(deletion(protocol.Tag(i), i))
	}
	require.EqualValues(t, 1, tt.Overflows())
	require.EqualValues(t, 75*rowBytes, tt.charged)
	for i := uint64(1); i <= 101; i++ {
		require.Equal(t, max(i, 26), tt.at(protocol.Tag(i)))
	}
	require.EqualValues(t, 26, tt.at(999))
}

func TestCapacityIsBounded(t *testing.T) {
	require.Equal(t, minRows, newTable(0).capacity())
	require.Equal(t, MaxRows, newTable(10*MaxRows).capacity())
}

func TestChangesArePaged(t *testing.T) {
	src, dst := newTable(MaxRows), newTable(MaxRows)
	for i := range uint64(2*protocol.MaxTagRows + 1) {
		src.Merge(deletion(protocol.Tag(i), 10+i))
	}
	page, same := src.Changes(protocol.SyncTags{})
	require.False(t, same)
	require.True(t, page.More)
	require.Len(t, page.Deletions.Rows, protocol.MaxTagRows)
	dst.Merge(page.Deletions)

	// A row that changes after its page was sent appears again.
	src.Merge(deletion(0, 9000))
	after := dst.pull(src, page.Seq)
	require.Equal(t, src.Digest(), dst.Digest())
	page, same = src.Changes(protocol.SyncTags{Digest: dst.Digest()})
	require.True(t, same)
	require.Equal(t, protocol.TagPage{Seq: after}, page)

	src.Merge(deletion(1, 9001))
	src.Merge(deletion(1, 9002))
	page, _ = src.Changes(protocol.SyncTags{After: after})
	require.Equal(t, protocol.TagPage{Deletions: deletion(1, 9002), Seq: after + 2}, page)
	page, _ = src.Changes(protocol.SyncTags{After: math.MaxUint64})
	require.LessOrEqual(t, page.Seq, src.Seq())
}

func TestClamp(t *testing.T) {
	for _, watermark := range []uint64{0, 5, 50, 60} {
		tt, peer := newTable(minRows), newTable(minRows)
		tt.Merge(protocol.TagDeletions{Watermark: watermark})
		tt.Merge(deletion(1, 10))
		tt.Merge(deletion(2, 100))
		seq := tt.Seq()
		tt.Clamp(50)
		require.EqualValues(t, 50, tt.Latest())
		require.EqualValues(t, 50, tt.at(2))
		require.Equal(t, min(max(10, watermark), 50), tt.at(1))
		require.Greater(t, tt.Seq(), seq)
		peer.pull(tt, 0)
		require.Equal(t, tt.Digest(), peer.Digest(), "tables must converge; watermark %d", watermark)
		tt.check(t)
	}
}

// TestModel compares tables of different sizes, which exchange their changes at
// random, with maps that never forget a deletion.
func TestModel(t *testing.T) {
	const tags = 300
	for seed := range uint64(10) {
		r := rand.New(rand.NewPCG(seed, 0))
		tables := []*testTable{newTable(minRows), newTable(100), newTable(tags)}
		var models [3][tags]uint64
		var cursors [3][3]uint64
		for now := uint64(1); now < 1000; now++ {
			i, j := r.IntN(3), r.IntN(3)
			if r.IntN(10) > 0 {
				tag, at := r.IntN(tags), now+r.Uint64N(20)
				tables[i].Merge(deletion(protocol.Tag(tag), at))
				models[i][tag] = max(models[i][tag], at)
			} else {
				cursors[i][j] = tables[i].pull(tables[j], cursors[i][j])
				for tag, at := range models[j] {
					models[i][tag] = max(models[i][tag], at)
				}
			}
			tables[i].check(t)
			for tag, at := range models[i] {
				if got, want := tables[i].at(protocol.Tag(tag)), max(at, tables[i].watermark); got != want {
					t.Fatalf("seed %d, step %d: tag %d was deleted at %d, want %d", seed, now, tag, got, want)
				}
			}
		}
		require.Positive(t, tables[0].Overflows())
		for step := range 18 {
			i, j := step/3%3, step%3
			cursors[i][j] = tables[i].pull(tables[j], cursors[i][j])
		}
		require.Equal(t, tables[0].Digest(), tables[1].Digest())
		require.Equal(t, tables[0].Digest(), tables[2].Digest())
	}
}
