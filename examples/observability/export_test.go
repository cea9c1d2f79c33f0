package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"
	otelprom "go.opentelemetry.io/otel/exporters/prometheus"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.yaml.in/yaml/v3"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/external"
	peercacheotel "github.com/peercache/peercache/metrics/otel"
	peercacheprom "github.com/peercache/peercache/metrics/prometheus"
	"github.com/peercache/peercache/peercachetest"
)

// An export is the result of one scrape, taken from the text format.
type export struct {
	metadata map[string]string  // keys are "TYPE name" and "HELP name"
	values   map[string]float64 // keys are series, such as name{label="value"}
}

// An exportPair holds the exports of one node at one instant.
type exportPair struct{ prom, otel export }

func gatherExport(t *testing.T, registry *prometheus.Registry) export {
	families, err := registry.Gather()
	require.NoError(t, err)
	var text bytes.Buffer
	for _, family := range families {
		if family.GetName() != "target_info" { // the SDK's description of the process
			_, err := expfmt.MetricFamilyToText(&text, family)
			require.NoError(t, err)
		}
	}
	e := export{make(map[string]string), make(map[string]float64)}
	for line := range strings.SplitSeq(strings.TrimSpace(text.String()), "\n") {
		if strings.HasPrefix(line, "#") {
			fields := strings.SplitN(line, " ", 4)
			e.metadata[fields[1]+" "+fields[2]] = strings.TrimSuffix(fields[3], ".")
			continue
		}
		series, value, _ := strings.CutLast(line, " ")
		e.values[series], err = strconv.ParseFloat(value, 64)
		require.NoError(t, err)
	}
	return e
}

// has reports whether e contains a series with the given name.
func (e export) has(name string) bool {
	for series := range e.values {
		if series == name || strings.HasPrefix(series, name+"{") {
			return true
		}
	}
	return false
}

// exportBoth instruments node with both modules, and returns a function that
// scrapes them.
func exportBoth(t *testing.T, node *peercache.Node) func() exportPair {
	promRegistry := prometheus.NewRegistry()
	promRegistry.MustRegister(peercacheprom.NewCollector(node))

	otelRegistry := prometheus.NewRegistry()
	exporter, err := otelprom.New(otelprom.WithRegisterer(otelRegistry))
	require.NoError(t, err)
	provider := sdkmetric.NewMeterProvider(sdkmetric.WithReader(exporter))
	stop, err := peercacheotel.Start(node, peercacheotel.Options{MeterProvider: provider})
	require.NoError(t, err)
	t.Cleanup(stop)

	return func() exportPair {
		synctest.Wait() // The node then stays idle until virtual time advances.
		return exportPair{gatherExport(t, promRegistry), gatherExport(t, otelRegistry)}
	}
}

// exportTraffic loads, reads, writes and deletes new keys, and overfills cache.
// The loads take 3 and 70 ms. Those durations are far from the bounds of a
// bucket, where the Prometheus module can only estimate the counts.
func exportTraffic(t *testing.T, cache *peercache.Cache[string], round int) {
	ctx := t.Context()
	key := func(kind string, i int) string { return fmt.Sprint(kind, round, "-", i) }
	failing := func(err error) func(context.Context) (string, error) {
		return func(context.Context) (string, error) {
			time.Sleep(3 * time.Millisecond)
			return "", err
		}
	}
	var batch []string
	for i := range 10 {
		batch = append(batch, key("row", i))
	}
	_, err := cache.GetManyOrLoad(ctx, batch, func(_ context.Context, keys []string) (map[string]string, error) {
		time.Sleep(70 * time.Millisecond)
		rows := make(map[string]string)
		for _, key := range keys {
			rows[key] = "value"
		}
		return rows, nil
	})
	require.NoError(t, err)
	for i := range 1000 {
		_, err := cache.Get(ctx, batch[i%len(batch)])
		require.NoError(t, err)
	}
	_, err = cache.GetOrLoad(ctx, key("absent", 0), failing(peercache.ErrNotFound))
	require.ErrorIs(t, err, peercache.ErrNotFound)
	_, err = cache.GetOrLoad(ctx, key("failing", 0), failing(errors.New("database is down")))
	require.Error(t, err)

	canceled, cancel := context.WithCancel(ctx)
	defer cancel()
	_, err = cache.GetOrLoad(canceled, key("canceled", 0), func(context.Context) (string, error) {
		time.Sleep(3 * time.Millisecond)
		cancel()
		return "", context.Canceled
	})
	require.ErrorIs(t, err, context.Canceled)

	require.NoError(t, cache.Delete(ctx, batch[0]))
	require.NoError(t, cache.DeleteTag(ctx, "tag"))
	for i := range 100 {
		require.NoError(t, cache.Set(ctx, key("large", i), strings.Repeat("x", 4<<10)))
	}
}

// recordExports runs a cluster, and returns the exports of its first member at
// four moments. A peer lags at the first three, and has left before the last.
// Two peers share a name, and some names are not valid UTF-8.
func recordExports(t *testing.T) (scrapes []exportPair) {
	synctest.Test(t, func(t *testing.T) {
		names := []string{"first", "twin", "twin", "leaver\xff"}
		c := peercachetest.NewCluster(t, len(names), func(i int, cfg *peercache.Config) {
			cfg.Name = names[i]
			cfg.AuditSampleEvery = 10
		})
		scrape := exportBoth(t, c.Nodes[0])
		var caches []*peercache.Cache[string]
		for _, node := range c.Nodes {
			cache, err := peercache.New(node, "users", peercache.Options[string]{
				MaxBytes: 64 << 10, TTL: time.Hour, DisableCompression: true,
			})
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		idle, err := peercache.New(c.Nodes[0], "idle\xff", peercache.Options[string]{})
		require.NoError(t, err)
		require.NoError(t, idle.Clear(t.Context()))
		c.WaitAgree()

		for round := range 3 {
			exportTraffic(t, caches[0], round)
			time.Sleep(5 * time.Second)
			// A short pause makes a member lag.
			c.Pause(1)
			c.Pause(2)
			time.Sleep(800 * time.Millisecond)
			c.Resume(1)
			c.Resume(2)
			time.Sleep(500 * time.Millisecond)
			scrapes = append(scrapes, scrape())
			time.Sleep(10 * time.Second)
		}
		c.Shutdown(3)
		c.WaitFor("the peer to be forgotten", 5*time.Minute, func() bool {
			return len(c.Nodes[0].Stats().Peers) == 2
		})
		scrapes = append(scrapes, scrape())
	})
	return scrapes
}

// documentedGaps returns the histograms that MONITORING.md says the
// OpenTelemetry module omits, and the panels that it says stay empty.
func documentedGaps(t *testing.T) (histograms, panels []string) {
	page, err := os.ReadFile("../../docs/MONITORING.md")
	require.NoError(t, err)
	_, section, _ := strings.Cut(string(page), "\n## OpenTelemetry")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, m := range regexp.MustCompile("(?m)^\\| `(\\w+)` \\|").FindAllStringSubmatch(section, -1) {
		histograms = append(histograms, "peercache_"+m[1])
	}
	for _, m := range regexp.MustCompile(`"([^"]+)"\s+stays\s+empty`).FindAllStringSubmatch(section, -1) {
		panels = append(panels, m[1])
	}
	return histograms, panels
}

// An exportPanel is a panel of the dashboard.
type exportPanel struct {
	Title   string
	Targets []struct{ Expr string }
}

func exportPanels(t *testing.T) []exportPanel {
	text, err := os.ReadFile("../../metrics/grafana.json")
	require.NoError(t, err)
	var dashboard struct{ Panels []exportPanel }
	require.NoError(t, json.Unmarshal(text, &dashboard))
	return slices.DeleteFunc(dashboard.Panels, func(p exportPanel) bool { return len(p.Targets) == 0 })
}

// TestExports checks that the two metrics modules are interchangeable, apart
// from the gaps that MONITORING.md lists.
func TestExports(t *testing.T) {
	scrapes := recordExports(t)
	busy := scrapes[2]
	histograms, emptyPanels := documentedGaps(t)
	isOmitted := func(s string) bool {
		return slices.ContainsFunc(histograms, func(name string) bool { return strings.Contains(s, name) })
	}
	seriesName := regexp.MustCompile(`\bpeercache_\w+`)

	t.Run("same series", func(t *testing.T) {
		for _, name := range histograms {
			require.Equal(t, "histogram", busy.prom.metadata["TYPE "+name], name)
		}
		for _, s := range scrapes {
			requireSameExports(t, s, isOmitted)
		}
	})

	t.Run("old series end", func(t *testing.T) {
		count := func(e export, text string) (n int) {
			for series := range e.values {
				if strings.Contains(series, text) {
					n++
				}
			}
			return n
		}
		last := scrapes[len(scrapes)-1]
		require.NotZero(t, count(busy.otel, "leaver"))
		require.Zero(t, count(last.otel, "leaver"))
		require.Equal(t, 1, count(last.otel, "digest="))
	})

	t.Run("alerts", func(t *testing.T) {
		text, err := os.ReadFile("../../metrics/alerts.yml")
		require.NoError(t, err)
		var file struct {
			Groups []struct {
				Rules []struct{ Alert, Record, Expr string }
			}
		}
		require.NoError(t, yaml.Unmarshal(text, &file))
		require.NotEmpty(t, file.Groups)
		var recorded []string
		for _, group := range file.Groups {
			for _, rule := range group.Rules {
				// A rule may read the results of earlier recording rules.
				for _, name := range regexp.MustCompile(`[\w:]*peercache[_:][\w:]+`).FindAllString(rule.Expr, -1) {
					inBoth := busy.prom.has(name) && busy.otel.has(name)
					if !inBoth && !slices.Contains(recorded, name) {
						t.Errorf("%s%s reads %s, which a module does not export", rule.Alert, rule.Record, name)
					}
				}
				recorded = append(recorded, rule.Record)
			}
		}
	})

	t.Run("dashboard", func(t *testing.T) {
		text, err := os.ReadFile("../../metrics/grafana.json") // includes the queries of variables
		require.NoError(t, err)
		for _, name := range seriesName.FindAllString(string(text), -1) {
			require.True(t, busy.prom.has(name), "%s with Prometheus", name)
			require.Equal(t, !isOmitted(name), busy.otel.has(name), "%s with OpenTelemetry", name)
		}
	})

	t.Run("panels show data", func(t *testing.T) {
		external.Require(t, "promtool")
		var prom, otel []export
		for _, s := range scrapes[:3] {
			prom = append(prom, s.prom)
			otel = append(otel, s.otel)
		}
		requirePanelData(t, prom, nil, func(string) bool { return false })
		requirePanelData(t, otel, emptyPanels, func(expr string) bool {
			names := seriesName.FindAllString(expr, -1)
			return !slices.ContainsFunc(names, func(name string) bool { return !isOmitted(name) })
		})
	})
}

// requireSameExports checks that two exports have the same types, help texts,
// series and values, except for the omitted metrics.
func requireSameExports(t *testing.T, s exportPair, isOmitted func(string) bool) {
	metadata := maps.Clone(s.prom.metadata)
	maps.DeleteFunc(metadata, func(key, _ string) bool { return isOmitted(key) })
	require.Equal(t, metadata, s.otel.metadata)

	want := maps.Clone(s.prom.values)
	maps.DeleteFunc(want, func(series string, _ float64) bool {
		// A histogram of OpenTelemetry begins with its first sample.
		isEmpty := strings.HasPrefix(series, "peercache_load_duration_") && strings.Contains(series, "idle")
		return isEmpty || isOmitted(series)
	})
	scopeLabel := regexp.MustCompile(`otel_scope_\w+="[^"]*",?`)
	tidy := strings.NewReplacer("{}", "", ",}", "}")
	got := make(map[string]float64)
	for series, v := range s.otel.values {
		got[tidy.Replace(scopeLabel.ReplaceAllString(series, ""))] = v
	}
	require.Equal(t, slices.Sorted(maps.Keys(want)), slices.Sorted(maps.Keys(got)))
	for series, v := range want {
		require.InDelta(t, v, got[series], 1e-9, series)
	}
}

// requirePanelData lets promtool evaluate the dashboard on consecutive scrapes.
// Every query must return a number, unless lacksInput reports that it cannot.
// The panels without any number must be emptyPanels.
func requirePanelData(t *testing.T, scrapes []export, emptyPanels []string, lacksInput func(expr string) bool) {
	type object = map[string]any
	var input, checks []object
	for series := range scrapes[len(scrapes)-1].values {
		var values []string
		for _, e := range scrapes {
			values = append(values, strconv.FormatFloat(e.values[series], 'f', -1, 64))
		}
		// PromQL accepts the replacement character only as an escape sequence.
		series = strings.ReplaceAll(series, "\uFFFD", `\uFFFD`)
		input = append(input, object{"series": series, "values": strings.Join(values, " ")})
	}
	vars := strings.NewReplacer("$job", ".*", "$cache", ".*", "$__rate_interval", "5m")
	var empty []string
	for _, panel := range exportPanels(t) {
		hasData := false
		for _, target := range panel.Targets {
			var samples []object
			if !lacksInput(target.Expr) {
				samples = []object{{"labels": "{}", "value": 1}}
				hasData = true
			}
			checks = append(checks, object{
				"expr":        fmt.Sprintf("group((%s) < Inf)", vars.Replace(target.Expr)), // ignores NaN
				"eval_time":   fmt.Sprint(len(scrapes)-1, "m"),
				"exp_samples": samples,
			})
		}
		if !hasData {
			empty = append(empty, panel.Title)
		}
	}
	require.ElementsMatch(t, emptyPanels, empty, "the panels that MONITORING.md lists as empty")

	text, err := yaml.Marshal(object{
		"tests": []object{{"interval": "1m", "input_series": input, "promql_expr_test": checks}},
	})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "panels.yml")
	require.NoError(t, os.WriteFile(file, text, 0o644))
	promtool(t, "", "test", "rules", file)
}
