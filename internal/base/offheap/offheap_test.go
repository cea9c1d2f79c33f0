package offheap

import (
	"bytes"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func newArena(t *testing.T, capacity int64) *Arena {
	if !Enabled {
		t.Skip("this build allocates on the heap")
	}
	a := new(Arena)
	a.SetCapacity(capacity)
	return a
}

// isRecycled reports whether b is the start of a region in the pool.
func isRecycled(b []byte) bool {
	regions.mu.Lock()
	defer regions.mu.Unlock()
	return slices.ContainsFunc(regions.free[minRegionBytes], func(r []byte) bool { return address(r) == address(b) })
}

func TestHeapFallback(t *testing.T) {
	tiny := new(Arena)
	closed := new(Arena)
	failing := &Arena{spans: newSpanTable(&fakeSource{})}
	tiny.SetCapacity(minCapacity - 1)
	closed.SetCapacity(minCapacity)
	closed.Close()
	failing.SetCapacity(minCapacity)
	for _, a := range []*Arena{tiny, closed, failing} {
		b := a.Alloc(100)
		require.Len(t, b, 100)
		require.Zero(t, a.Resident())
		a.Retain(b)
		a.Free(b)
		a.Free(b)
		a.Free(a.Alloc(0))
	}
}

func TestTable(t *testing.T) {
	var a Arena
	a.SetCapacity(minCapacity)
	for range 2 { // the second table reuses the memory of the first
		table := AllocTable[uint32](&a, 33)
		require.Equal(t, make([]uint32, 33), table)
		table[0] = 1
		table[32] = 1
		FreeTable(&a, table)
	}
	FreeTable[uint64](&a, nil)
	a.Close()
	require.Zero(t, a.Resident())
}

// A retained slice outlives Close, and stays readable even after it is freed.
func TestClose(t *testing.T) {
	a := newArena(t, minCapacity)
	b := a.Alloc(1 << 20)
	b[0] = 1
	a.Retain(b)
	a.Free(b)
	a.Close()
	require.False(t, isRecycled(b))
	require.EqualValues(t, 1, b[0])
	a.Free(b)
	require.True(t, isRecycled(b))
	require.Zero(t, a.Resident())
	require.LessOrEqual(t, b[0], byte(1))
	a.Close()
}

// Short-lived Arenas share their address space.
func TestRegionsAreReused(t *testing.T) {
	seen := map[uintptr]bool{}
	for range 2000 {
		a := newArena(t, minCapacity)
		b := a.Alloc(1)
		seen[address(b)] = true
		a.Free(b)
		a.Close()
	}
	require.Less(t, len(seen), 10) // cleanups of other tests may add regions
}

// An unreachable Arena is freed, even if it was used in a synctest bubble.
func TestCleanup(t *testing.T) {
	var b []byte
	a := newArena(t, minCapacity)
	synctest.Test(t, func(*testing.T) { b = a.Alloc(1) })
	require.Eventually(t, func() bool {
		runtime.GC()
		return isRecycled(b)
	}, time.Minute, time.Millisecond)
}

// Free memory is either returned or reported as fragmentation.
func TestFreeMemoryIsBounded(t *testing.T) {
	const capacity, size = 8 << 20, 1024
	a := newArena(t, capacity)
	defer a.Close()
	all := make([][]byte, capacity/size)
	for i := range all {
		all[i] = a.Alloc(size)
	}
	require.Zero(t, a.Fragmentation())
	for i := 0; i < len(all); i += 2 {
		a.Free(all[i])
	}
	require.EqualValues(t, capacity/2-capacity/fragmentShare, a.Fragmentation())
	for i := 1; i < len(all); i += 2 {
		a.Free(all[i])
	}
	require.Zero(t, a.Fragmentation())
	require.LessOrEqual(t, a.Resident(), int64(capacity/idleShare))
	a.SetCapacity(0)
	require.Zero(t, a.Resident())
}

func TestChecker(t *testing.T) {
	var c checker
	b := []byte("value")
	c.add(b)
	c.retain(b)
	c.free(b)
	require.Equal(t, "value", string(b))
	c.free(b[:1])
	require.Equal(t, bytes.Repeat([]byte{poison}, 5), b)
	require.Panics(t, func() { c.free(b) })
}
