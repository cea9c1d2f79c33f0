package peercacheprom

import (
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/peercache/peercache"
)

// A scrape accumulates the samples for one call to Collect. Samples with the
// same name and labels are summed, because Prometheus rejects duplicate series.
type scrape struct {
	values     map[series]float64
	histograms map[series]*histogram
	labels     map[series][]string
	counters   map[*prometheus.Desc]bool // metrics to export as counters instead of gauges
}

// A series identifies a metric and one combination of label values.
type series struct {
	desc   *prometheus.Desc
	labels string
}

func newScrape() *scrape {
	return &scrape{
		values:     make(map[series]float64),
		histograms: make(map[series]*histogram),
		labels:     make(map[series][]string),
		counters:   make(map[*prometheus.Desc]bool),
	}
}

func (s *scrape) find(desc *prometheus.Desc, labels []string) series {
	for i, label := range labels {
		labels[i] = strings.ToValidUTF8(label, "\uFFFD") // label values must be valid UTF-8
	}
	key := series{desc, strings.Join(labels, "\xff")}
	s.labels[key] = labels
	return key
}

func (s *scrape) count(desc *prometheus.Desc, n int64, labels ...string) {
	s.counters[desc] = true
	s.values[s.find(desc, labels)] += float64(n)
}

func (s *scrape) countSeconds(desc *prometheus.Desc, d time.Duration, labels ...string) {
	s.counters[desc] = true
	s.values[s.find(desc, labels)] += d.Seconds()
}

func (s *scrape) gauge(desc *prometheus.Desc, v float64, labels ...string) {
	s.values[s.find(desc, labels)] += v
}

func (s *scrape) info(desc *prometheus.Desc, labels ...string) { s.values[s.find(desc, labels)] = 1 }

// maxAbs sets a gauge to v, unless the gauge already has a larger absolute
// value.
func (s *scrape) maxAbs(desc *prometheus.Desc, v float64, labels ...string) {
	if key := s.find(desc, labels); math.Abs(v) >= math.Abs(s.values[key]) {
		s.values[key] = v
	}
}

func (s *scrape) histogram(desc *prometheus.Desc, bounds []float64, h peercache.Histogram, labels ...string) {
	key := s.find(desc, labels)
	sum := s.histograms[key]
	if sum == nil {
		sum = &histogram{bounds: bounds}
		s.histograms[key] = sum
	}
	sum.Count += h.Count
	sum.Sum += h.Sum
	sum.Buckets = append(sum.Buckets, h.Buckets...)
}

func (s *scrape) send(to chan<- prometheus.Metric) {
	for key, v := range s.values {
		kind := prometheus.GaugeValue
		if s.counters[key.desc] {
			kind = prometheus.CounterValue
		}
		to <- prometheus.MustNewConstMetric(key.desc, kind, v, s.labels[key]...)
	}
	for key, h := range s.histograms {
		to <- h.metric(key.desc, s.labels[key])
	}
}

func digestText(digest uint64) string { return fmt.Sprintf("%016x", digest) }
