package main

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/peercache/peercache"
	peercacheprom "github.com/peercache/peercache/metrics/prometheus"
)

const (
	rulesFile = "../../metrics/alerts.yml"

	// Each pod is scraped every shortestInterval, at an offset that is a multiple of
	// resolution. The longer scrape intervals use a subset of these scrapes.
	resolution       = 5 * time.Second
	shortestInterval = 15 * time.Second
	longestInterval  = time.Minute
)

// A monitor plays the part of a Prometheus server in virtual time. It scrapes the real
// collector, and later hands the samples to promtool.
type monitor struct {
	t       *testing.T
	rand    *rand.Rand
	start   time.Time
	metrics []string // names of the metrics that the rules read
	targets []*target
}

type target struct {
	name    string
	offset  time.Duration // of the scrapes within longestInterval
	scrapes []scrape
}

type scrape struct {
	at     time.Duration      // since the start of the monitor
	values map[string]float64 // by metric name and labels, without the closing brace
}

func newMonitor(t *testing.T, seed uint64) *monitor {
	rules, err := os.ReadFile(rulesFile)
	require.NoError(t, err)
	return &monitor{
		t: t, rand: rand.New(rand.NewPCG(seed, 1)), start: time.Now(),
		metrics: regexp.MustCompile(`peercache_\w+`).FindAllString(string(rules), -1),
	}
}

// now returns the time since the start, rounded up to the resolution.
func (m *monitor) now() time.Duration {
	return (time.Since(m.start) + resolution - 1).Truncate(resolution)
}

// watch scrapes node until stop is called.
func (m *monitor) watch(node *peercache.Node) (stop func()) {
	offset := time.Duration(m.rand.Int64N(int64(longestInterval))).Truncate(resolution)
	tg := &target{name: node.Self().Name, offset: offset}
	m.targets = append(m.targets, tg)
	registry := prometheus.NewRegistry()
	registry.MustRegister(peercacheprom.NewCollector(node))
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for at := m.now(); sleep(ctx, time.Until(m.start.Add(at))); at += resolution {
			if tg.isDue(at, shortestInterval) {
				tg.scrapes = append(tg.scrapes, scrape{at, m.gather(registry)})
			}
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

func (tg *target) isDue(at, interval time.Duration) bool { return at%interval == tg.offset%interval }

// gather returns the counters and gauges that the rules read.
func (m *monitor) gather(registry *prometheus.Registry) map[string]float64 {
	families, err := registry.Gather()
	if err != nil {
		m.t.Error(err)
	}
	values := make(map[string]float64)
	for _, family := range families {
		if !slices.Contains(m.metrics, family.GetName()) {
			continue
		}
		for _, metric := range family.GetMetric() {
			series := family.GetName() + "{"
			for _, label := range metric.GetLabel() {
				series += fmt.Sprintf("%s=%q,", label.GetName(), label.GetValue())
			}
			values[series] = metric.GetCounter().GetValue() + metric.GetGauge().GetValue()
		}
	}
	return values
}

// The following types are the format of promtool's unit tests.
type (
	ruleTests struct {
		RuleFiles          []string   `yaml:"rule_files"`
		EvaluationInterval string     `yaml:"evaluation_interval"`
		Tests              []ruleTest `yaml:"tests"`
	}
	ruleTest struct {
		Interval string        `yaml:"interval"`
		Input    []inputSeries `yaml:"input_series"`
		Queries  []query       `yaml:"promql_expr_test"`
	}
	inputSeries struct{ Series, Values string }
	query       struct {
		Expr string   `yaml:"expr"`
		At   string   `yaml:"eval_time"`
		Want []sample `yaml:"exp_samples"`
	}
	sample struct {
		Labels string
		Value  float64
	}
)

func seconds(d time.Duration) string { return fmt.Sprint(int(d.Seconds()), "s") }

// series returns the samples that Prometheus stores if it scrapes with the given interval, and
// if the monitor has started at the time shift.
func (m *monitor) series(interval, shift time.Duration) (all []inputSeries) {
	for _, tg := range m.targets {
		scrapes := slices.DeleteFunc(slices.Clone(tg.scrapes), func(s scrape) bool { return !tg.isDue(s.at, interval) })
		if len(scrapes) == 0 {
			continue
		}
		// Prometheus marks the series of a removed target as stale after two intervals.
		scrapes = append(scrapes, scrape{at: scrapes[len(scrapes)-1].at + 2*interval + resolution})
		names := make(map[string]float64)
		for _, s := range scrapes {
			maps.Copy(names, s.values)
		}
		for name := range names {
			labeled := fmt.Sprintf(`%sjob="shop",instance="%s-%s"}`, name, tg.name, seconds(shift))
			all = append(all, inputSeries{labeled, formatValues(name, scrapes, shift)})
		}
	}
	return all
}

// formatValues returns the samples of one series in promtool's notation.
func formatValues(name string, scrapes []scrape, shift time.Duration) string {
	var b strings.Builder
	var next time.Duration // time of the next element
	existed := false
	for _, s := range scrapes {
		value, exists := s.values[name]
		if !exists && !existed {
			continue
		}
		if gap := (shift + s.at - next) / resolution; gap > 0 {
			fmt.Fprintf(&b, "_x%d ", gap)
		}
		if exists {
			fmt.Fprintf(&b, "%f ", value)
		} else {
			b.WriteString("stale ")
		}
		next = shift + s.at + resolution
		existed = exists
	}
	return strings.TrimSpace(b.String())
}

// evaluate lets promtool evaluate the shipped rules, and check the results of queries.
func evaluate(t *testing.T, every time.Duration, input []inputSeries, queries []query) {
	rules, err := filepath.Abs(rulesFile)
	require.NoError(t, err)
	tests := []ruleTest{{seconds(resolution), input, queries}}
	text, err := yaml.Marshal(ruleTests{[]string{rules}, seconds(every), tests})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "test.yml")
	require.NoError(t, os.WriteFile(file, text, 0o644))
	promtool(t, "", "test", "rules", file)
}
