package offheap

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// A fakeSource provides regions on the heap and counts the calls that would be
// system calls. It overwrites released pages.
type fakeSource struct {
	limit                int // number of regions after which get fails
	gets, releases, puts int
	releasedBytes        int64
}

func (f *fakeSource) get(size int) []byte {
	f.gets++
	if f.gets > f.limit {
		return nil
	}
	return make([]byte, size)
}

func (f *fakeSource) release(_, pages []byte, _ bool) {
	f.releases++
	f.releasedBytes += int64(len(pages))
	clear(pages)
}

func (f *fakeSource) put([]byte) { f.puts++ }

// checkSpans verifies that the spans cover the regions without gaps, that free
// neighbors have merged, and that the free lists and counters agree with them.
func checkSpans(t *testing.T, table *spanTable) {
	t.Helper()
	listed := map[spanID]bool{}
	for state := range table.lists {
		for class, id := range table.lists[state].heads {
			if id != 0 {
				require.Equal(t, id, table.lists[state].first(class))
			}
			for prev := spanID(0); id != 0; prev, id = id, table.spans[id].nextFree {
				s := table.spans[id]
				require.True(t, int(s.state) == state && classOf(s.size) == class && s.prevFree == prev)
				listed[id] = true
			}
		}
	}
	var used, free, idleBytes int64
	inUse := 0
	for i, s := range table.spans {
		id := spanID(i)
		if s.size == 0 {
			continue
		}
		require.Equal(t, s.offset == 0, s.before == 0)
		after := table.spans[s.after]
		if s.after == 0 {
			require.Len(t, table.regions[s.region].memory, int(s.offset+s.size))
		} else {
			require.True(t, after.before == id && after.offset == s.offset+s.size && after.region == s.region)
			require.True(t, s.state == allocated || after.state == allocated ||
				(s.state == released) != (after.state == released), "free neighbors have not merged")
		}
		require.Equal(t, s.state != allocated, listed[id])
		_, pages := table.wholePages(id)
		switch s.state {
		case allocated:
			used += int64(s.size)
			inUse++
		case released:
			require.Equal(t, s.size, pages)
		default:
			require.Equal(t, s.state == idle, pages > 0)
			free += int64(s.size)
			idleBytes += int64(pages)
		}
	}
	require.Equal(t, [3]int64{used, free, idleBytes}, [3]int64{table.usedBytes, table.freeBytes, table.idleBytes})
	require.Len(t, table.inUse, inUse)
}

// Random allocations never overlap and are never released, and an empty table
// can release all its memory.
func TestSpansRandom(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	table := newSpanTable(&fakeSource{limit: 10})
	var live [500][]byte
	mark := func(i int) byte { return byte(i%255 + 1) }
	free := func(i int) {
		for j := 0; j < len(live[i]); j += alignment {
			if live[i][j] != mark(i) {
				t.Fatalf("allocation %d was overwritten at byte %d", i, j)
			}
		}
		table.free(live[i])
		live[i] = nil
	}
	for step := range 20_000 {
		i := rng.IntN(len(live))
		free(i)
		if rng.IntN(4) > 0 {
			n := int(math.Exp2(rng.Float64() * float64(10+step/1000%8)))
			live[i] = table.alloc(n)
			require.Equal(t, [2]int{n, n}, [2]int{len(live[i]), cap(live[i])})
			for j := 0; j < n; j += alignment {
				live[i][j] = mark(i)
			}
		}
		table.release(64 << 10)
		require.LessOrEqual(t, table.idleBytes, int64(64<<10))
		if step%500 == 0 {
			checkSpans(t, table)
		}
	}
	for i := range live {
		free(i)
	}
	table.release(0)
	checkSpans(t, table)
	require.Zero(t, table.usedBytes+table.freeBytes)
}

// Once a FIFO workload has settled, it touches almost no new pages, even if
// earlier allocations have left released holes in the region.
func TestSpansSteadyState(t *testing.T) {
	const capacity = 32 << 20
	rng := rand.New(rand.NewPCG(3, 4))
	source := &fakeSource{limit: 10}
	table := newSpanTable(source)
	var queue [][]byte
	churn := func(size func() int) (newPageBytes int64) {
		before := table.usedBytes + table.freeBytes + source.releasedBytes
		for written := 0; written < 10*capacity; {
			n := size()
			for table.usedBytes+int64(n) > capacity {
				table.free(queue[0])
				table.release(capacity / idleShare)
				queue = queue[1:]
			}
			queue = append(queue, table.alloc(n))
			written += n
		}
		return table.usedBytes + table.freeBytes + source.releasedBytes - before
	}
	for _, c := range []struct{ least, most, percent int }{
		{4100, 4100, 0}, {1<<20 + 9, 1<<20 + 9, 0}, {100 << 10, 100 << 10, 0}, {2000, 200_000, 1},
	} {
		size := func() int { return c.least + rng.IntN(c.most-c.least+1) }
		churn(size)
		require.LessOrEqual(t, churn(size), int64(10*capacity*c.percent/100), "%+v", c)
	}
	require.Equal(t, 1, source.gets)
}

// A failure to obtain a region is not retried, and free spans remain usable.
func TestSpansWithoutRegion(t *testing.T) {
	source := &fakeSource{limit: 1}
	table := newSpanTable(source)
	b := table.alloc(minRegionBytes)
	require.Len(t, b, minRegionBytes)
	require.Nil(t, table.alloc(1))
	require.Nil(t, table.alloc(1))
	require.Equal(t, 2, source.gets)
	table.free(make([]byte, 1))
	table.free(b)
	require.Len(t, table.alloc(1), 1)
	checkSpans(t, table)
	table.recycle()
	require.Equal(t, 1, source.puts)
}
