package stats

import (
	"math"
	"math/bits"
	"sync/atomic"
	"time"
	"unsafe"
)

// Bucket layout of a Recorder. As in Gil Tene's HdrHistogram, buckets are
// log-linear. Each power of two is divided into 1<<stepBits equal buckets,
// which limits the relative error to one eighth. Buckets are allocated in pages
// that cover four powers of two, and typical latencies fall into two or three
// pages.
const (
	stepBits   = 3
	pageBits   = 5
	pageCount  = ((64-stepBits)<<stepBits + 1<<pageBits - 1) >> pageBits
	stripeBits = 2

	stripeBytes = 144 // size of a stripe, rounded up to its size class
	pageBytes   = 8 << pageBits
)

// A Recorder records durations in a histogram. Like a Counter, it is striped to
// avoid contention, and it allocates buckets only for the ranges that occur. It
// is safe for concurrent use, and the zero value is empty.
type Recorder struct {
	stripes [1 << stripeBits]atomic.Pointer[stripe]
}

type stripe struct {
	sum   atomic.Int64
	pages [pageCount]atomic.Pointer[page]
}

type page [1 << pageBits]atomic.Int64

// Add records d the given number of times, treating a negative duration as
// zero. It returns the number of bytes that it allocated.
func (r *Recorder) Add(d time.Duration, times int64) (allocated int64) {
	d = max(d, 0)
	var marker byte
	slot := &r.stripes[stackHash(unsafe.Pointer(&marker))>>(64-stripeBits)]
	p := slot.Load()
	if p == nil {
		p = new(stripe)
		if slot.CompareAndSwap(nil, p) {
			allocated += stripeBytes
		} else {
			p = slot.Load()
		}
	}
	i := bucketOf(d)
	counts := p.pages[i>>pageBits].Load()
	if counts == nil {
		counts = new(page)
		if p.pages[i>>pageBits].CompareAndSwap(nil, counts) {
			allocated += pageBytes
		} else {
			counts = p.pages[i>>pageBits].Load()
		}
	}
	counts[i%(1<<pageBits)].Add(times)
	p.sum.Add(int64(d) * times)
	return allocated
}

// bucketOf returns the index of the bucket that contains d.
func bucketOf(d time.Duration) int {
	if d < 1<<stepBits {
		return int(d)
	}
	shift := bits.Len64(uint64(d)) - 1 - stepBits
	return (shift+1)<<stepBits + int(d>>shift)&(1<<stepBits-1)
}

// lowerBound returns the shortest duration that falls into the given bucket.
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

// A Histogram is a snapshot of one or more Recorders. See peercache.Histogram
// for its fields.
type Histogram struct {
	Count   int64
	Sum     time.Duration
	Buckets []Bucket
}

// A Bucket holds the number of durations in the range [From, Below). It is an alias
// so that a Histogram can be converted to the public type.
type Bucket = struct {
	From, Below time.Duration
	Count       int64
}

// Read returns the merged contents of the recorders. A nil recorder is empty. The
// snapshot is not atomic, so a concurrent Add may be reflected in only one of Sum and Count.
func Read(recorders ...*Recorder) (h Histogram) {
	var counts [pageCount << pageBits]int64
	for _, r := range recorders {
		if r == nil {
			continue
		}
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

// Quantile returns the q-quantile of the durations, for q between 0 and 1,
// interpolating linearly within a bucket. It returns 0 if the histogram is
// empty.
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
