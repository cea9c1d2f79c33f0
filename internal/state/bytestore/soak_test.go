package bytestore

import (
	"flag"
	"math/rand/v2"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/offheap"
)

var soak = flag.Duration("soak", 0, "duration of each phase of the soak tests; 0 skips them")

func residentBytes(t *testing.T) int64 {
	data, err := os.ReadFile("/proc/self/statm")
	if err != nil {
		t.Skip("no /proc")
	}
	pages, err := strconv.ParseInt(strings.Fields(string(data))[1], 10, 64)
	require.NoError(t, err)
	return pages * int64(os.Getpagesize())
}

// The resident memory of the process stays bounded while a full Store is
// churned and the program generates garbage.
func TestResidentMemory(t *testing.T) {
	if *soak == 0 {
		t.Skip("needs -soak")
	}
	if !offheap.Enabled {
		t.Skip("the Store is on the heap")
	}
	const bound, other = 512 << 20, 32 << 20
	debug.FreeOSMemory()
	s := New(Options{MaxBytes: bound, Shards: 4096})
	rng := rand.New(rand.NewPCG(1, 1))
	value := make([]byte, 1<<20)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	var peak int64
	var buf []byte
	start := time.Now()
	ops := 0
	for ; time.Since(start) < *soak; ops++ {
		k := numbered(rng.IntN(20_000_000))
		k.Shard = uint16(k.Hash % 4096)
		size := rng.IntN(400)
		if rng.IntN(1000) == 0 {
			size = rng.IntN(len(value))
		}
		var ok bool
		if buf, _, ok = s.Read(k, buf[:0]); !ok {
			require.NoError(
				t,
				s.Put(k, Meta{Expires: time.Since(start) + time.Duration(rng.IntN(20))*time.Second}, value[:size]),
			)
		}
		if ops%100_000 == 0 {
			peak = max(peak, residentBytes(t))
		}
	}
	runtime.ReadMemStats(&after)
	cycles := after.NumGC - before.NumGC
	t.Logf("%d operations, %d MiB accounted, %d MiB peak resident, %d GC cycles, %.1f MiB/s allocated",
		ops, s.Bytes()>>20, peak>>20, cycles, float64(after.TotalAlloc-before.TotalAlloc)/(1<<20)/soak.Seconds())
	require.LessOrEqual(t, s.Bytes(), int64(bound))
	require.LessOrEqual(t, peak, int64(bound+bound/10+other))
	check(t, s)
}

// TestWraparoundSoak cycles through the rings of a minimal Store for the
// duration given by -soak.
func TestWraparoundSoak(t *testing.T) {
	if *soak == 0 {
		t.Skip("needs -soak")
	}
	s := New(Options{MaxBytes: MinMaxBytes, Shards: 3})
	g := &s.segments[0]
	rng := rand.New(rand.NewPCG(2, 2))
	value := make([]byte, 64)
	buf := make([]byte, 64)
	start := time.Now()
	i := 0
	for ; i%1000 != 0 || time.Since(start) < *soak; i++ {
		k := numbered(rng.IntN(1000))
		k.Shard = uint16(k.Hash % 3)
		v, m, ok := s.Read(k, buf[:0])
		// Avoid package require here, because it is slower than the Store.
		if ok && (m.CodecID != uint16(k.Hash) || len(v) != int(k.Hash%64)) {
			t.Fatalf("key %d: codec ID %d, %d bytes", k.Hash, m.CodecID, len(v))
		}
		if !ok && s.Put(k, Meta{CodecID: uint16(k.Hash)}, value[:k.Hash%64]) != nil {
			t.Fatalf("key %d does not fit", k.Hash)
		}
		if i%1_000_000 == 0 {
			check(t, s)
		}
	}
	check(t, s)
	units := g.rings[small].tail + g.rings[main].tail
	t.Logf("%d operations, %d laps", i, units*unit/MinMaxBytes)
}
