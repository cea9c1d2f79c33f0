package bytestore

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// storeModel adapts a Store to the model interface. All values have the same
// size.
type storeModel struct {
	s     *Store
	value []byte
	key   [8]byte
	buf   []byte
}

func (m *storeModel) access(k uint64) bool {
	binary.LittleEndian.PutUint64(m.key[:], k)
	key := Key{Hash: k, Bytes: m.key[:]}
	var ok bool
	m.buf, _, ok = m.s.Read(key, m.buf[:0])
	if !ok {
		if err := m.s.Put(key, Meta{}, m.value); err != nil {
			panic(err)
		}
	}
	return ok
}

func ratio(m model, trace []uint64) float64 {
	hits := 0
	for _, k := range trace {
		if m.access(k) {
			hits++
		}
	}
	return 100 * float64(hits) / float64(len(trace))
}

// syntheticTraces returns generated access traces of length n, keyed by name.
func syntheticTraces(n int) map[string][]uint64 {
	zipf := func(seed uint64, s float64, keys uint64) func() uint64 {
		z := rand.NewZipf(rand.New(rand.NewPCG(seed, 1)), s, 1, keys-1)
		return z.Uint64
	}
	out := map[string][]uint64{}
	for _, s := range []float64{1.01, 1.1, 1.3} {
		next := zipf(7, s, 100_000)
		var tr []uint64
		scan := uint64(1 << 40)
		for len(tr) < n {
			for range 9000 {
				tr = append(tr, next())
			}
			for range 3000 {
				tr = append(tr, scan)
				scan++
			}
		}
		out[fmt.Sprintf("zipf%.2f+scan", s)] = tr[:n]
	}
	next := zipf(9, 1.05, 50_000)
	var tr []uint64
	for i := range n { // The set of popular keys shifts over time.
		tr = append(tr, next()+uint64(i/100_000)*500)
	}
	out["shifting"] = tr
	tr = nil
	for i := range n {
		if i%3 == 0 {
			tr = append(tr, 1<<41+uint64(i/3%20_000))
		} else {
			tr = append(tr, next())
		}
	}
	out["loop"] = tr
	tr = nil
	for i := range n {
		tr = append(tr, uint64(i%(n/10)))
	}
	out["only a loop"] = tr
	out["files"] = files(2, n, 1000, 30_000, 40)
	return out
}

// files returns a trace that simulates sequential reads of whole files with
// Zipf-distributed popularity.
func files(seed uint64, n, minSize, maxSize, count int) (tr []uint64) {
	r := rand.New(rand.NewPCG(seed, 1))
	sizes := make([]int, count)
	for i := range sizes {
		sizes[i] = int(float64(minSize) * math.Pow(float64(maxSize)/float64(minSize), r.Float64()))
	}
	next := rand.NewZipf(r, 1.05, 1, uint64(count-1))
	for len(tr) < n {
		file := next.Uint64()
		for block := range sizes[file] {
			tr = append(tr, file<<32|uint64(block))
		}
	}
	return tr[:n]
}

// With the same number of entries, the Store's hit ratio must be about as high
// as that of LRU and plain S3-FIFO, or higher.
func TestHitRatio(t *testing.T) {
	long.Scale(t)
	if raceEnabled {
		t.Skip("slow and single-threaded, so skipped under the race detector")
	}
	const n = 250_000
	var own, lru, s3 float64
	for name, tr := range syntheticTraces(n) {
		for _, percent := range []int{1, 10} {
			capacity := distinct(tr) * percent / 100
			l := ratio(newLRUModel(capacity), tr)
			f := ratio(newS3Model(capacity), tr)
			o := 0.0
			// Find the memory limit at which the Store holds as many entries as
			// the models.
			for perEntry := int64(150); ; perEntry -= 8 {
				s := New(Options{MaxBytes: int64(capacity) * perEntry})
				o = ratio(&storeModel{s: s, value: make([]byte, 64)}, tr)
				if s.Len() <= capacity {
					break
				}
			}
			t.Logf("%-14s %2d%%: LRU %5.2f, S3-FIFO %5.2f, Store %5.2f", name, percent, l, f, o)
			require.Greater(t, o, max(l, f)-1, "%s at %d%%", name, percent)
			own += o
			lru += l
			s3 += f
		}
	}
	require.Greater(t, own, lru)
	require.Greater(t, own, s3-1)
}

// When the working set is replaced periodically, probation for new keys hurts,
// so the Store must adapt to match LRU.
func TestShiftingWorkingSet(t *testing.T) {
	z := rand.NewZipf(rand.New(rand.NewPCG(6, 1)), 1.05, 1, 10_000)
	trace := make([]uint64, 200_000)
	for i := range trace {
		trace[i] = uint64(i/20_000)<<32 | z.Uint64()
	}
	s := New(Options{MaxBytes: 500_000})
	own := ratio(&storeModel{s: s, value: make([]byte, 64)}, trace)
	require.Greater(t, own, ratio(newLRUModel(s.Len()), trace)-1)
}

// A cyclic scan larger than the cache gets no hits under LRU. The Store must
// retain part of the cycle.
func TestLoops(t *testing.T) {
	long.Test(t)
	fresh := func() *storeModel { return &storeModel{s: New(Options{MaxBytes: 500_000}), value: make([]byte, 64)} }
	loop := func(keys, rounds int) (trace []uint64) {
		for i := range keys * rounds {
			trace = append(trace, uint64(i%keys))
		}
		return trace
	}
	full := fresh()
	ratio(full, loop(20_000, 1))
	for _, times := range []int{2, 3, 5, 10} {
		hits := ratio(fresh(), loop(times*full.s.Len(), 10))
		t.Logf("%d times the capacity: %.1f %%", times, hits)
		require.GreaterOrEqual(t, hits, 7.0)
	}
}

func distinct(trace []uint64) int {
	m := map[uint64]struct{}{}
	for _, k := range trace {
		m[k] = struct{}{}
	}
	return len(m)
}

// TestTraces logs the hit ratios of the Store and the reference models for the
// trace files in the directory $LRU_TRACES. Each *.trace.xz file is a sequence
// of big-endian uint32 keys.
func TestTraces(t *testing.T) {
	dir := os.Getenv("LRU_TRACES")
	if dir == "" {
		t.Skip("LRU_TRACES is not set")
	}
	files, _ := filepath.Glob(filepath.Join(dir, "*.trace.xz"))
	traces := map[string][]uint64{}
	var names []string
	for _, f := range files {
		data, err := exec.Command("xzcat", f).Output()
		if err != nil {
			t.Fatal(err)
		}
		var tr []uint64
		for ; len(data) >= 4; data = data[4:] {
			tr = append(tr, uint64(binary.BigEndian.Uint32(data)))
		}
		name := strings.TrimSuffix(filepath.Base(f), ".trace.xz")
		traces[name] = tr
		names = append(names, name)
	}
	for name, tr := range syntheticTraces(1_000_000) {
		traces[name] = tr
		names = append(names, name)
	}
	for _, name := range names {
		compare(t, name, traces[name])
	}
}

func compare(t *testing.T, name string, tr []uint64) {
	n := distinct(tr)
	for _, percent := range []int{1, 5, 10} {
		capacity := n * percent / 100
		l := ratio(newLRUModel(capacity), tr)
		s3 := ratio(newS3Model(capacity), tr)
		arc := ratio(newARCModel(capacity), tr)
		w := ratio(newTinyModel(capacity), tr)
		var own [2]float64
		var per [2]float64
		for i, perEntry := range []int{8 + 64 + 60, 8 + 64 + 45} {
			st := New(Options{MaxBytes: int64(capacity * perEntry)})
			own[i] = ratio(&storeModel{s: st, value: make([]byte, 64)}, tr)
			per[i] = float64(st.Len()) / float64(capacity)
		}
		t.Logf(
			"%-14s %2d%% %6d  LRU %5.2f  S3 %5.2f ARC %5.2f  WTLFU %5.2f  own %5.2f (%.2f) %5.2f (%.2f)",
			name,
			percent,
			capacity,
			l,
			s3,
			arc,
			w,
			own[0],
			per[0],
			own[1],
			per[1],
		)
	}
}
