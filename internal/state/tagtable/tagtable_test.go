package tagtable

import (
	"maps"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/long"
)

// A testTable is a Table together with a model of its node.
type testTable struct {
	*Table
	id      uint64
	charged int64
	merged  map[uint64]uint64
	entries map[protocol.Tag]uint64 // timestamp of one stored entry for each tag
}

func newTable(capacity int64) *testTable {
	tt := &testTable{id: rand.Uint64(), merged: make(map[uint64]uint64), entries: make(map[protocol.Tag]uint64)}
	tt.Table = New(func() int64 { return capacity * rowBytes * memoryShare }, func(n int64) { tt.charged += n })
	return tt
}

func deletion(tag protocol.Tag, at uint64) []protocol.TagRow {
	return []protocol.TagRow{{Tag: tag, DeletedAt: at}}
}

func (tt *testTable) at(tag protocol.Tag) uint64 { return tt.DeletedAt(protocol.TagsOf(tag)) }

// pull merges the new changes of src, as package repair does.
func (tt *testTable) pull(src *testTable) {
	for more := true; more; {
		page, _ := src.Changes(protocol.SyncTags{After: tt.merged[src.id], Digest: tt.Digest()})
		missed := tt.MergeWatermarks(page.Deletions.Watermarks, tt.merged)
		maps.DeleteFunc(tt.entries, func(tag protocol.Tag, at uint64) bool { return at <= missed[tag.Cache()] })
		tt.Merge(page.Deletions.Rows)
		tt.merged[src.id] = page.Seq
		more = page.More
	}
}

// shrink drops rows after an exchange with the given peers.
func (tt *testTable) shrink(peers ...*testTable) {
	seq := tt.Seq()
	for _, peer := range peers {
		peer.pull(tt)
		tt.pull(peer)
	}
	tt.Shrink(tt.id, seq, func() {
		maps.DeleteFunc(tt.entries, func(tag protocol.Tag, _ uint64) bool { return !tt.serves(tag) })
	})
}

func (tt *testTable) serves(tag protocol.Tag) bool {
	at, ok := tt.entries[tag]
	return ok && !tt.Covers(protocol.TagsOf(tag), at)
}

// check verifies the invariants of the table.
func (tt *testTable) check(t *testing.T) {
	t.Helper()
	var digest uint64
	for tag, r := range tt.rows {
		digest += hashRow(tag, r.deletedAt)
	}
	for _, w := range tt.watermarks {
		digest += w.Hash()
	}
	require.Equal(t, digest, tt.Digest())
	require.LessOrEqual(t, len(tt.log), 2*len(tt.rows))
	require.EqualValues(t, (min(len(tt.rows), tt.capacity())+len(tt.watermarks))*rowBytes, tt.charged)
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
	require.False(t, tt.Covers("", 1))
}

func TestMergeKeepsTheMaximum(t *testing.T) {
	tt := newTable(minRows)
	tt.Merge(deletion(1, 10))
	seq := tt.Seq()
	digest := tt.Digest()
	for _, old := range [][]protocol.TagRow{nil, deletion(1, 10), deletion(1, 9)} {
		tt.Merge(old)
		require.Equal(t, seq, tt.Seq(), old)
		require.Equal(t, digest, tt.Digest(), old)
	}
	tt.Merge(deletion(1, 11))
	require.EqualValues(t, 11, tt.at(1))
	require.Greater(t, tt.Seq(), seq)
	require.NotEqual(t, digest, tt.Digest())
}

func TestSeqOf(t *testing.T) {
	const quiet, busy, unused = 0x100, 0x200, 0x300 // keyspaces
	tt := newTable(minRows)
	tt.Merge(deletion(protocol.AnyTag(quiet), 1))
	for i := range protocol.Tag(2 * minRows) {
		tt.Merge(deletion(protocol.AnyTag(busy)+i, 2))
	}
	require.Equal(t, tt.Seq(), tt.SeqOf(busy))
	require.EqualValues(t, 1, tt.SeqOf(quiet))
	require.Zero(t, tt.SeqOf(unused))

	tt.shrink()
	require.Equal(t, tt.Seq(), tt.SeqOf(busy), "a watermark is a change")
	require.EqualValues(t, 1, tt.SeqOf(quiet))

	// A table that has only the watermark must pass it on too.
	watermarks, _ := tt.Watermarks()
	other := newTable(minRows)
	other.MergeWatermarks(watermarks, nil)
	page, _ := other.Changes(protocol.SyncTags{After: other.SeqOf(busy)})
	require.NotZero(t, other.SeqOf(busy))
	require.True(t, page.Deletions.IsZero())
}

func TestMergeIsOrderIndependent(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	var all []protocol.TagRow
	for range 100 {
		all = append(all, deletion(protocol.Tag(r.IntN(50)), r.Uint64N(1000))...)
	}
	digests := make(map[uint64]bool)
	for range 50 {
		r.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		tt := newTable(minRows)
		tt.Merge(all)
		tt.check(t)
		digests[tt.Digest()] = true
	}
	require.Len(t, digests, 1)
}

func TestDigestDependsOnContents(t *testing.T) {
	digests := map[uint64]bool{0: true}
	for _, d := range [][]protocol.TagRow{
		deletion(1, 2), deletion(2, 1), deletion(1, 1),
		{{Tag: 1, DeletedAt: 3}, {Tag: 2, DeletedAt: 4}},
		{{Tag: 1, DeletedAt: 4}, {Tag: 2, DeletedAt: 3}},
	} {
		tt := newTable(minRows)
		tt.Merge(d)
		require.False(t, digests[tt.Digest()], d)
		digests[tt.Digest()] = true
	}
}

func TestShrinkDropsOldestRowsOfBusiestCache(t *testing.T) {
	tt := newTable(100)
	quiet := protocol.AnyTag(1)
	tt.Merge(deletion(quiet|5, 1))
	for i := uint64(1); i <= 75; i++ {
		require.False(t, tt.IsCrowded())
		tt.Merge(deletion(protocol.Tag(i), i))
	}
	require.True(t, tt.IsCrowded())
	before := tt.Epoch()
	tt.shrink()
	tt.check(t)
	require.Len(t, tt.rows, 50)
	require.Zero(t, tt.at(quiet|6))

	other := protocol.TagsOf(999)
	require.False(t, tt.Covers(other, 26), "stored entries have been swept")
	require.True(t, tt.MayHaveDropped(other, 26, before))
	require.False(t, tt.MayHaveDropped(other, 27, before))
	require.False(t, tt.MayHaveDropped(other, 26, tt.Epoch()))
}

func TestWatermarkPrecedesLaterRows(t *testing.T) {
	src := newTable(4 * protocol.MaxTagPageRows)
	dst := newTable(MaxRows)
	dst.entries[1] = 1
	for i := range uint64(4 * protocol.MaxTagPageRows) {
		src.Merge(deletion(protocol.Tag(i), 10+i))
	}
	src.shrink()
	dst.pull(src)
	require.False(t, dst.serves(1))
}

func TestWatermarksAreBounded(t *testing.T) {
	tt := newTable(minRows)
	quiet := protocol.TagWatermark{Cache: protocol.AnyTag(1), Seq: 1, DeletedAt: 1}
	all := []protocol.TagWatermark{quiet}
	for i := range uint64(protocol.MaxTagWatermarks + 10) {
		all = append(all, protocol.TagWatermark{Origin: i, Seq: 1, DeletedAt: 2 + i})
	}
	require.Len(t, tt.MergeWatermarks(all, nil), 2)
	kept, _ := tt.Watermarks()
	require.Len(t, kept, protocol.MaxTagWatermarks)
	require.Contains(t, kept, quiet)
	require.Empty(t, tt.MergeWatermarks(all, nil), "a discarded watermark must not count as missed")
	tt.check(t)
}

func TestCapacityIsBounded(t *testing.T) {
	require.Equal(t, minRows, newTable(0).capacity())
	require.Equal(t, MaxRows, newTable(10*MaxRows).capacity())
}

func TestChangesArePaged(t *testing.T) {
	src := newTable(MaxRows)
	dst := newTable(MaxRows)
	for i := range uint64(2*protocol.MaxTagPageRows + 1) {
		src.Merge(deletion(protocol.Tag(i), 10+i))
	}
	page, same := src.Changes(protocol.SyncTags{})
	require.False(t, same)
	require.True(t, page.More)
	require.Len(t, page.Deletions.Rows, protocol.MaxTagPageRows)
	dst.Merge(page.Deletions.Rows)
	dst.merged[src.id] = page.Seq

	// A row that changes after its page was sent appears again.
	src.Merge(deletion(0, 9000))
	dst.pull(src)
	after := dst.merged[src.id]
	require.Equal(t, src.Digest(), dst.Digest())
	page, same = src.Changes(protocol.SyncTags{Digest: dst.Digest()})
	require.True(t, same)
	require.Equal(t, protocol.TagPage{Seq: after}, page)

	src.Merge(deletion(1, 9001))
	src.Merge(deletion(1, 9002))
	page, _ = src.Changes(protocol.SyncTags{After: after})
	want := protocol.TagDeletions{Rows: deletion(1, 9002)}
	require.Equal(t, protocol.TagPage{Deletions: want, After: after, Seq: after + 2}, page)
	page, _ = src.Changes(protocol.SyncTags{After: math.MaxUint64})
	require.LessOrEqual(t, page.Seq, src.Seq())
}

func TestClamp(t *testing.T) {
	for _, watermark := range []uint64{0, 5, 50, 60} {
		tt := newTable(minRows)
		peer := newTable(minRows)
		tt.MergeWatermarks([]protocol.TagWatermark{{Seq: 1, DeletedAt: watermark}}, nil)
		tt.Merge(deletion(1, 10))
		tt.Merge(deletion(2, 100))
		seq := tt.Seq()
		tt.Clamp(50)
		require.EqualValues(t, 50, tt.Latest())
		require.EqualValues(t, 50, tt.at(2))
		require.Equal(t, min(max(10, watermark), 50), tt.at(1))
		require.Greater(t, tt.Seq(), seq)
		peer.pull(tt)
		require.Equal(t, tt.Digest(), peer.Digest(), "tables must converge; watermark %d", watermark)
		tt.check(t)
	}
}

// TestModel compares tables of different sizes, which exchange their changes at
// random, with maps that never forget a deletion.
func TestModel(t *testing.T) {
	long.Medium(t)
	const tags = 300
	for seed := range uint64(10) {
		r := rand.New(rand.NewPCG(seed, 0))
		connected := seed%2 == 0
		tables := []*testTable{newTable(minRows), newTable(100), newTable(tags)}
		var deleted [3][tags]bool
		learn := func(i, j int) {
			for tag := range tags {
				deleted[i][tag] = deleted[i][tag] || deleted[j][tag]
			}
		}
		for i := range 3 * tags {
			tables[i%3].entries[protocol.Tag(i/3)] = 1
		}
		for now := uint64(2); now < 500; now++ {
			i := r.IntN(3)
			j := r.IntN(3)
			tag := r.IntN(tags)
			switch {
			case tables[i].IsCrowded() && connected:
				tables[i].shrink(tables...)
				for j := range tables {
					learn(j, i)
					learn(i, j)
				}
			case tables[i].IsCrowded():
				tables[i].shrink()
			case r.IntN(10) > 0:
				tables[i].Merge(deletion(protocol.Tag(tag), now+r.Uint64N(20)))
				deleted[i][tag] = true
			default:
				tables[i].pull(tables[j])
				learn(i, j)
			}
			for i, tt := range tables {
				tt.check(t)
				for tag, isDeleted := range deleted[i] {
					// Only a table that is not connected may lose valid entries.
					serves := tt.serves(protocol.Tag(tag))
					if (serves && isDeleted) || (connected && !serves && !isDeleted) {
						t.Fatalf("seed %d, step %d: tag %d: served %t, deleted %t", seed, now, tag, serves, isDeleted)
					}
				}
			}
		}
		require.Positive(t, tables[0].Epoch())
	}
}
