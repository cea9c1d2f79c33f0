package peercacheprom

import (
	"encoding/json"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"
)

// valuesOf lists the valid values of each label that has a fixed set of values.
var valuesOf = map[string]string{
	"op":        "get set delete delete_tag clear",
	"result":    "near store peer negative stale load absent error canceled ok conflict",
	"outcome":   "ok absent error canceled",
	"reason":    "encode decode size",
	"tier":      "store near",
	"state":     "joining active leaving synced syncing lagging",
	"role":      "primary replica",
	"direction": "received sent",
}

var (
	metric  = regexp.MustCompile(`\b(peercache_\w+)(\{[^}]*\})?`)
	matcher = regexp.MustCompile(`(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)"`)
	grouped = regexp.MustCompile(`\bby \(([^)]*)\)`)
	part    = regexp.MustCompile(`_(bucket|sum|count)$`)
)

// requireKnown checks that a PromQL expression uses only metrics and labels
// that the collector exports. It returns the names of the metrics used.
func requireKnown(t *testing.T, expr string) (names []string) {
	var labels []string
	for _, m := range metric.FindAllStringSubmatch(expr, -1) {
		name := m[1]
		if _, ok := labelsOf[name]; !ok {
			name = part.ReplaceAllString(name, "")
			require.True(t, strings.HasSuffix(name, "_seconds"), "%s is not a histogram: %s", name, expr)
		}
		require.Contains(t, labelsOf, name, expr)
		names = append(names, name)
		known := append(strings.Fields(labelsOf[name]), "job", "le")
		labels = append(labels, known...)
		for _, label := range matcher.FindAllStringSubmatch(m[2], -1) {
			require.Contains(t, known, label[1], expr)
			switch values, fixed := valuesOf[label[1]]; {
			case label[1] == "le":
				bound, err := strconv.ParseFloat(label[2], 64)
				require.NoError(t, err)
				require.True(t, slices.Contains(durations, bound) || slices.Contains(ages, bound), expr)
			case fixed:
				for value := range strings.SplitSeq(label[2], "|") {
					require.Contains(t, strings.Fields(values), value, expr)
				}
			}
		}
	}
	require.NotEmpty(t, names, expr)
	for _, by := range grouped.FindAllStringSubmatch(expr, -1) {
		for label := range strings.SplitSeq(by[1], ",") {
			require.Contains(t, labels, strings.TrimSpace(label), expr)
		}
	}
	return names
}

func TestDashboard(t *testing.T) {
	text, err := os.ReadFile("../grafana.json")
	require.NoError(t, err)
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	require.NoError(t, json.Unmarshal(text, &dashboard))
	shown := make(map[string]bool)
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			for _, name := range requireKnown(t, target.Expr) {
				shown[name] = true
			}
		}
	}
	for name := range labelsOf {
		require.True(t, shown[name], "%s is not used by any panel", name)
	}
}

func TestAlerts(t *testing.T) {
	text, err := os.ReadFile("../alerts.yml")
	require.NoError(t, err)
	var rules struct {
		Groups []struct {
			Rules []struct{ Alert, Expr string }
		}
	}
	require.NoError(t, yaml.Unmarshal(text, &rules))
	require.Len(t, rules.Groups, 1)
	require.Len(t, rules.Groups[0].Rules, 15)
	for _, rule := range rules.Groups[0].Rules {
		require.NotEmpty(t, rule.Alert)
		requireKnown(t, rule.Expr)
	}
}
