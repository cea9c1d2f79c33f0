package peercacheprom

import (
	"math"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/peercache/peercache"
)

// Upper bounds of the classic histogram buckets, in seconds.
var (
	durations = []float64{
		1e-6, 1e-5, 1e-4, 2.5e-4, 5e-4, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05,
		0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30,
	}
	ages = []float64{1, 10, 60, 300, 900, 3600, 4 * 3600, 24 * 3600, 7 * 24 * 3600}
)

// nativeSchema selects native histogram buckets with a growth factor of
// 2^(1/8), which is close to the resolution of a node's own histograms.
const nativeSchema = 3

// A histogram combines the histograms of one or more nodes. Their buckets are
// concatenated, so the same range may appear more than once.
type histogram struct {
	peercache.Histogram
	bounds []float64
}

// upTo estimates how many observed durations are less than or equal to bound,
// which is in seconds. It assumes that observations are distributed uniformly
// within each bucket.
func (h *histogram) upTo(bound float64) (n uint64) {
	at := time.Duration(bound * float64(time.Second))
	for _, b := range h.Buckets {
		part := min(max(float64(at-b.From)/float64(b.Below-b.From), 0), 1)
		n += uint64(part * float64(b.Count))
	}
	return n
}

func (h *histogram) metric(desc *prometheus.Desc, labels []string) prometheus.Metric {
	classic := make(map[float64]uint64, len(h.bounds))
	for _, bound := range h.bounds {
		classic[bound] = h.upTo(bound)
	}
	native := make(map[int]int64)
	for _, b := range h.Buckets {
		middle := (b.From.Seconds() + b.Below.Seconds()) / 2
		native[int(math.Ceil(math.Log2(middle)*(1<<nativeSchema)))] += b.Count
	}
	count := uint64(h.Count)
	sum := h.Sum.Seconds()
	n, err := prometheus.NewConstNativeHistogram(desc, count, sum, native, nil, 0, nativeSchema,
		prometheus.DefNativeHistogramZeroThreshold, time.Time{}, labels...)
	if err != nil {
		return prometheus.NewInvalidMetric(desc, err)
	}
	return &dualHistogram{n, prometheus.MustNewConstHistogram(desc, count, sum, classic, labels...)}
}

// A dualHistogram is a native histogram that also has classic buckets.
type dualHistogram struct {
	prometheus.Metric
	classic prometheus.Metric
}

// Write implements [prometheus.Metric].
func (b *dualHistogram) Write(to *dto.Metric) error {
	var classic dto.Metric
	if err := b.classic.Write(&classic); err != nil {
		return err
	}
	if err := b.Metric.Write(to); err != nil {
		return err
	}
	to.Histogram.Bucket = classic.Histogram.Bucket
	to.Histogram.CreatedTimestamp = nil // the creation time is unknown
	return nil
}
