package stats

import (
	"math"
	"math/bits"
	"sync/atomic"
	"time"
	"unsafe"
)

// The geometry of a Recorder. Buckets are log-linear: each power of two is cut into 1 << stepBits
// equal ones, so that a bucket is at most an eighth as wide as the durations in it are long (Gil
// Tene's HdrHistogram does it so). A page has the buckets of four powers of two: what is measured
// mostly falls into two or three.
const (
	stepBits   = 3
	pageBits   = 5
	pageCount  = ((64-stepBits)<<stepBits + 1<<pageBits - 1) >> pageBits
	stripeBits = 2

	stripeBytes = 144 // as the allocator makes them
	pageBytes   = 8 << pageBits
)

// A Recorder counts durations by their length. It is spread as a Counter is, and has memory for
// the lengths that came. The zero Recorder is empty.
type Recorder struct {
	stripes [1 << stripeBits]atomic.Pointer[stripe]
}

type stripe struct {
	sum   atomic.Int64
	pages [pageCount]atomic.Pointer[page]
}

type page [1 << pageBits]atomic.Int64

// Add counts a duration so many times, one below zero as zero. It returns the bytes of memory
// that were taken for it.
func (r *Recorder) Add(d time.Duration, times int64) (allocated int64) {
	d = max(d, 0)
	var marker byte
	slot := &r.stripes[stackHash(unsafe.Pointer(&marker))>>(64-stripeBits)]
	p := slot.Load()
	if p == nil {
		if p = new(stripe); slot.CompareAndSwap(nil, p) {
			allocated += stripeBytes
		} else {
			p = slot.Load()
		}
	}
	i := bucketOf(d)
	counts := p.pages[i>>pageBits].Load()
	if counts == nil {
		if counts = new(page); p.pages[i>>pageBits].CompareAndSwap(nil, counts) {
			allocated += pageBytes
		} else {
			counts = p.pages[i>>pageBits].Load()
		}
	}
	counts[i%(1<<pageBits)].Add(times)
	p.sum.Add(int64(d) * times)
	return allocated
}

// bucketOf returns the number of the bucket of a duration.
func bucketOf(d time.Duration) int {
	if d < 1<<stepBits {
		return int(d)
	}
	shift := bits.Len64(uint64(d)) - 1 - stepBits
	return (shift+1)<<stepBits + int(d>>shift)&(1<<stepBits-1)
}

// lowest returns the shortest duration of a bucket.
func lowerBound(bucket int) time.Duration {
	if bucket < 1<<stepBits {
		return time.Duration(bucket)
	}
	shift := bucket>>stepBits - 1
	if shift+stepBits > 62 {
		return math.MaxInt64
	}
	return time.Duration(1<<stepBits+bucket&(1<<stepBits-1)) << shift
}

// A Histogram is what recorders counted, as [peercache.Histogram] describes it.
type Histogram struct {
	Count   int64
	Sum     time.Duration
	Buckets []Bucket
}

// A Bucket counts the durations from From on that are shorter than Below.
type Bucket struct {
	From, Below time.Duration
	Count       int64
}

// Read returns what several recorders counted. What is counted meanwhile may be in Sum and not
// in Count, or the other way round.
func Read(recorders ...*Recorder) (h Histogram) {
	var counts [pageCount << pageBits]int64
	for _, r := range recorders {
		for i := range r.stripes {
			if p := r.stripes[i].Load(); p != nil {
				h.Sum += time.Duration(p.sum.Load())
				p.addTo(&counts)
			}
		}
	}
	for i, n := range counts {
		if n > 0 {
			h.Count += n
			h.Buckets = append(h.Buckets, Bucket{lowerBound(i), lowerBound(i + 1), n})
		}
	}
	return h
}

func (p *stripe) addTo(counts *[pageCount << pageBits]int64) {
	for i := range p.pages {
		if page := p.pages[i].Load(); page != nil {
			for k := range page {
				counts[i<<pageBits+k] += page[k].Load()
			}
		}
	}
}

// Quantile returns the duration that a part q of all is not longer than, as if those of a bucket
// were spread evenly over it. q is from 0 to 1. 0: nothing was counted.
func (h Histogram) Quantile(q float64) time.Duration {
	rest := min(max(q, 0), 1) * float64(h.Count)
	for i, b := range h.Buckets {
		if rest <= float64(b.Count) || i == len(h.Buckets)-1 {
			return b.From + time.Duration(min(rest/float64(b.Count), 1)*float64(b.Below-b.From))
		}
		rest -= float64(b.Count)
	}
	return 0
}
