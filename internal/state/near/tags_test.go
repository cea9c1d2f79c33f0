package near

import (
	"runtime"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/heapsize"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/tagtable"
)

func newTagTable() *tagtable.Table {
	return tagtable.New(func() int64 { return 1 << 20 }, func(int64) {})
}

func deleteTag(table *tagtable.Table, tag protocol.Tag, at uint64) {
	table.Merge([]protocol.TagRow{{Tag: tag, DeletedAt: at}})
}

// checkTaggedCopy checks the life of a tagged and an untagged copy of v. The
// package finds the value and the tags by pointer arithmetic, which must work for
// every size and alignment of V.
func checkTaggedCopy[V any](t *testing.T, v V) {
	t.Helper()
	n := newTyped[V](1<<20, stoppedClock)
	table := newTagTable()
	require.True(t, n.Put(1, "tagged", v, n.Generation(1), Copy{Timestamp: 10, Tags: protocol.TagsOf(7, 8)}))
	require.True(t, n.Put(2, "plain", v, n.Generation(2), Copy{Timestamp: 10}))
	runtime.GC()
	tagged, _ := n.Find(1, "tagged")
	plain, _ := n.Find(2, "plain")
	require.Equal(t, v, n.Value(tagged))
	require.Equal(t, v, n.Value(plain))

	for _, change := range []func(){
		func() {}, // A new copy is checked even if the table is empty.
		func() { deleteTag(table, 9, 20) },
		func() { deleteTag(table, 8, 9) },
	} {
		change()
		require.True(t, tagged.NeedsTagCheck(table))
		require.False(t, tagged.TagDeleted(table))
		require.False(t, tagged.NeedsTagCheck(table))
	}
	deleteTag(table, 8, 10)
	for range 2 {
		require.True(t, tagged.NeedsTagCheck(table))
		require.True(t, tagged.TagDeleted(table))
	}
	require.False(t, plain.NeedsTagCheck(table))
	checkNear(t, n)
}

func TestTaggedCopies(t *testing.T) {
	checkTaggedCopy(t, struct{}{})
	checkTaggedCopy(t, byte(1))
	checkTaggedCopy(t, [3]byte{1, 2, 3})
	checkTaggedCopy(t, [5]uint16{4: 5})
	checkTaggedCopy(t, complex(1, 2))
	checkTaggedCopy(t, "value")
	checkTaggedCopy[any](t, new(42))
	checkTaggedCopy(t, [1001]byte{0: 1, 1000: 2})
	checkTaggedCopy(t, struct {
		p *int
		_ struct{}
	}{p: new(42)})
}

func TestCopyAddedAfterItsTagWasDeleted(t *testing.T) {
	n := newTyped[int](1<<20, stoppedClock)
	table := newTagTable()
	gen := n.Generation(1)
	table.MergeWatermarks([]protocol.TagWatermark{{Seq: 1, DeletedAt: 10}}, nil)
	require.True(t, n.Put(1, "k", 1, gen, Copy{Timestamp: 10, Tags: protocol.TagsOf(7)}))
	e, _ := n.Find(1, "k")
	require.True(t, e.NeedsTagCheck(table))
	require.True(t, e.TagDeleted(table))
}

func TestTaggedOverheadCoversAllocation(t *testing.T) {
	plain := heapsize.Alloc(int(unsafe.Sizeof(item[[]byte]{})), true)
	require.LessOrEqual(t, heapsize.Alloc(int(unsafe.Sizeof(taggedItem[[]byte]{})), true), plain+taggedOverhead)
}

func TestCopyExpiry(t *testing.T) {
	const s, now = time.Second, 100 * time.Second
	for name, c := range map[string]struct{ expires, idle, staleAt, refreshAt, want time.Duration }{
		"no expiry":               {},
		"TTL":                     {expires: 200 * s, want: 200 * s},
		"idle TTL":                {expires: 180 * s, idle: 80 * s, want: 110 * s},
		"TTL before idle renewal": {expires: 180 * s, idle: 80 * s, staleAt: 105 * s, want: 105 * s},
		"fallback":                {expires: 900 * s, staleAt: 200 * s, want: 200 * s},
		"already stale":           {expires: 900 * s, staleAt: 90 * s, refreshAt: 80 * s, want: 90 * s},
		"refresh":                 {expires: 200 * s, refreshAt: 150 * s, want: 150 * s},
		"refresh without TTL":     {refreshAt: 150 * s, want: 150 * s},
		"refresh due":             {refreshAt: now, want: now + s},
		"refresh due near TTL":    {expires: now + s/2, refreshAt: 90 * s, want: now + s/2},
	} {
		meta := protocol.Metadata{StaleAt: c.staleAt, RefreshAt: c.refreshAt}
		e := protocol.Entry{Expires: c.expires, Idle: c.idle, Meta: meta.OrNil()}
		require.Equal(t, c.want, CopyExpiry(&e, now), name)
	}
	require.Zero(t, CopyExpiry(&protocol.Entry{Meta: &protocol.Metadata{Tags: protocol.TagsOf(1)}}, now))
}
