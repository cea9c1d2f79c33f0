package stats

import (
	"math"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The buckets cover all durations without gaps, and bucketOf agrees with their
// bounds.
func TestBuckets(t *testing.T) {
	for i := range bucketOf(math.MaxInt64) {
		from := lowerBound(i)
		below := lowerBound(i + 1)
		require.Less(t, from, below)
		require.Equal(t, i, bucketOf(from))
		require.Equal(t, i, bucketOf(below-1))
		require.LessOrEqual(t, below-from, max(from/8, 1))
	}
	require.Less(t, bucketOf(math.MaxInt64), pageCount<<pageBits)
	require.Equal(t, time.Duration(math.MaxInt64), lowerBound(bucketOf(math.MaxInt64)+1))
}

func TestHistogram(t *testing.T) {
	require.Equal(t, Histogram{}, Read(new(Recorder)))
	require.Zero(t, Histogram{}.Quantile(0.5))

	var r, other Recorder
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for i := range 1000 {
				r.Add(time.Duration(i+1)*time.Microsecond, 1)
			}
		})
	}
	wg.Wait()
	h := Read(&r)
	require.EqualValues(t, 8000, h.Count)
	require.Equal(t, 8*1000*1001/2*time.Microsecond, h.Sum)
	for _, q := range []float64{0.01, 0.5, 0.99, 1} {
		require.InEpsilon(t, q*float64(time.Millisecond), h.Quantile(q), 0.13)
	}
	require.Equal(t, h.Quantile(1), h.Quantile(2))

	other.Add(-time.Second, 64)
	both := Read(&r, &other)
	require.EqualValues(t, 8064, both.Count)
	require.Equal(t, h.Sum, both.Sum)
	require.Equal(t, Bucket{0, 1, 64}, both.Buckets[0])
	require.Less(t, both.Quantile(0), time.Nanosecond+1)
}

// A Recorder reports its allocations, and allocates only the stripes and pages
// that it uses.
func TestMemory(t *testing.T) {
	var r Recorder
	allocated := r.Add(time.Millisecond, 1)
	require.EqualValues(t, stripeBytes+pageBytes, allocated)
	for range 1000 {
		allocated += r.Add(time.Millisecond, 1) + r.Add(time.Second, 1)
	}
	require.LessOrEqual(t, allocated, int64(stripeBytes+2*pageBytes)<<stripeBits)
	require.Zero(t, testing.AllocsPerRun(1000, func() { r.Add(time.Second, 1) }))
}

func TestCounter(t *testing.T) {
	spent := int64(0)
	c := Counter{OnAlloc: func(bytes int64) { spent += bytes }}
	for i := range stripeThreshold {
		require.Zero(t, spent)
		require.EqualValues(t, i+1, c.Cell().Add(1))
	}
	require.EqualValues(t, cellBytes*len(*c.cells.Load()), spent)
	c.Cell().Add(1)
	require.EqualValues(t, stripeThreshold+1, c.Sum())
}

func BenchmarkAdd(b *testing.B) {
	var r Recorder
	b.ReportAllocs()
	b.RunParallel(func(pb *testing.PB) {
		for i := 0; pb.Next(); i++ {
			r.Add(time.Duration(i&0xffff), 64)
		}
	})
}
