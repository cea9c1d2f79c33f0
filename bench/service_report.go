package main

import (
	"cmp"
	"errors"
	"fmt"
	"html"
	"math"
	"slices"
	"strconv"
	"strings"
)

// total returns the sum of one metric over all rounds.
func (r *Result) total(contender, figure string) (sum float64) {
	for _, f := range r.Figures[contender] {
		sum += f[figure]
	}
	return sum
}

// measuredIn returns the contenders that have results for a workload.
func (r *Result) measuredIn(row serviceRow) []string {
	return slices.DeleteFunc(slices.Clone(r.Section.Contenders), func(c string) bool {
		return r.summary(c, row.figure("throughput")).rounds == 0
	})
}

// staleShare formats the share of stale reads over all rounds. The result is
// "0" only if there was no stale read at all.
func (r *Result) staleShare(contender string, row serviceRow) string {
	stale := r.total(contender, row.figure("stale"))
	switch share := 100 * stale / r.total(contender, row.figure("reads")); {
	case stale == 0:
		return "0"
	case share < 0.01:
		return "<0.01%"
	default:
		return fmt.Sprintf("%.2f%%", share)
	}
}

// serviceTables returns two tables of the flat-out workloads, followed by one
// table for each fixed-rate workload, and a table of the workloads without reads.
func serviceTables(r *Result) (tables [][][]string) {
	flatOut := [][]string{{
		"flat out", "", "thousand reads/s", "local, %", "stale reads", "failed",
		"× " + serviceTwoTier, "× " + serviceRedis,
	}}
	counting := [][]string{{"only writes", "", "thousand/s", "CPU, µs each", "requests each", "failed",
		"× " + serviceRedis + ", by CPU"}}
	costs := [][]string{{
		"costs", "", "requests per write", "decodes per write", "KB allocated per write", "KB per cold load",
		"× " + serviceTwoTier + ", by CPU",
	}}
	for _, row := range r.Settings.Service.Rows {
		title := fmt.Sprintf("%v%% writes, %s", row.Writes,
			cmp.Or(serviceShapes[row.Shape].title, fmt.Sprint(row.Processes, " processes")))
		cell := func(contender, metric string, digits int) string {
			return r.cell(contender, Column{Figure: row.figure(metric), Digits: digits, NoRatio: true})
		}
		failed := func(contender string) string { return withCommas(r.total(contender, row.figure("failed"))) }
		if row.onlyWrites() {
			title = "Sets of " + cmp.Or(serviceShapes[row.Shape].title, "structs")
			if row.Shape == shapeLimiter {
				title = "rate limiter, keys: " + withCommas(float64(row.Counters))
			} else if row.Counters > 0 {
				title = "increments, keys: " + withCommas(float64(row.Counters))
			}
			for _, c := range r.measuredIn(row) {
				ratio := r.summary(serviceRedis, row.figure("cpu")).median / r.summary(c, row.figure("cpu")).median
				counting = append(counting, []string{
					title, displayName(c),
					cell(c, "writes", 0), cell(c, "cpu", 1), cell(c, "requests", 2), failed(c), ratioCell(c, ratio),
				})
			}
			continue
		}
		if row.Rate > 0 && row.Writes == 0 {
			table := [][]string{{
				fmt.Sprintf("%s reads/s, %d processes, %s", withCommas(float64(row.Rate)), row.Processes,
					cmp.Or(serviceShapes[row.Shape].title, "100,000 keys")),
				"CPU per read, µs", "local, %", "read p50, µs", "read p99, µs", "failed",
			}}
			for _, c := range r.measuredIn(row) {
				table = append(table, []string{
					displayName(c), cell(c, "cpu", 0), cell(c, "local", 1),
					cell(c, "read p50", 1), cell(c, "read p99", 0), failed(c),
				})
			}
			tables = append(tables, table)
			continue
		}
		if row.Rate > 0 {
			table := [][]string{{
				fmt.Sprintf("%s ops/s, %s", withCommas(float64(row.Rate)), title),
				"read p50, µs", "read p99, µs", "write p50, µs", "write p99, µs", "stale reads", "failed",
			}}
			for _, c := range r.measuredIn(row) {
				table = append(table, []string{
					displayName(c), cell(c, "read p50", 1), cell(c, "read p99", 0),
					cell(c, "write p50", 0), cell(c, "write p99", 0), r.staleShare(c, row), failed(c),
				})
			}
			tables = append(tables, table)
			continue
		}
		for _, c := range r.measuredIn(row) {
			line := []string{
				title, displayName(c), cell(c, "throughput", 0), cell(c, "local", 1), r.staleShare(c, row), failed(c),
			}
			figure := row.figure("throughput")
			for _, other := range []string{serviceTwoTier, serviceRedis} {
				ratio := r.summary(c, figure).median / r.summary(other, figure).median
				line = append(line, ratioCell(c, ratio))
			}
			if row.Shape != shapeSessions && (c == servicePeercache || c == serviceTwoTier) {
				ratio := r.summary(serviceTwoTier, row.figure("cpu")).median / r.summary(c, row.figure("cpu")).median
				costs = append(costs, []string{
					title, displayName(c), cell(c, "requests", 1), cell(c, "decodes", 1), cell(c, "allocated", 0),
					cell(c, "load", 1), ratioCell(c, ratio),
				})
			}
			flatOut = append(flatOut, line)
			title = ""
		}
	}
	if len(costs) > 1 {
		tables = slices.Insert(tables, 0, costs)
	}
	if len(flatOut) > 1 {
		tables = slices.Insert(tables, 0, flatOut)
	}
	if len(counting) > 1 {
		tables = append(tables, counting)
	}
	return tables
}

// ratioCell formats a ratio, which is shown only for peercache.
func ratioCell(contender string, ratio float64) string {
	if !isPeercache(contender) || math.IsNaN(ratio) {
		return ""
	}
	return fmt.Sprintf("**%.2f**", ratio)
}

// withCommas rounds a non-negative number and adds thousands separators.
func withCommas(v float64) string {
	s := strconv.FormatFloat(v, 'f', 0, 64)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

// chartFormat is the format of a chart. Its arguments are the heights of the image
// and the card, the title, the name of the section, and the body.
const chartFormat = `<svg xmlns="http://www.w3.org/2000/svg" width="840" height="%[1]d" viewBox="0 0 840 %[1]d"
     role="img" font-family="system-ui, -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif" font-size="13">
  <title>%[3]s</title>
  <!-- Generated by "go run . -only %[4]s -chart %[4]s.svg". Do not edit. -->
  <style>
    .card { fill: #ffffff; stroke: #d0d7de }
    text { fill: #1f2328 }
    .note { fill: #59636e }
    .stale { fill: #cf222e }
    .peercache { fill: #0969da }
    .other { fill: #8c959f }
    @media (prefers-color-scheme: dark) {
      .card { fill: #0d1117; stroke: #3d444d }
      text { fill: #e6edf3 }
      .note { fill: #9198a1 }
      .stale { fill: #ff7b72 }
      .peercache { fill: #4493f8 }
      .other { fill: #6e7681 }
    }
  </style>
  <rect class="card" x="0.5" y="0.5" width="839" height="%[2]d" rx="6"/>
%[5]s</svg>
`

// serviceChart draws the flat-out workloads of the default cluster size as an
// SVG bar chart. Each workload has its own linear scale, because throughput
// differs by orders of magnitude between workloads.
func serviceChart(r *Result) ([]byte, error) {
	const barX, barWidth, lineHeight = 290, 350, 24
	var body strings.Builder
	text := func(x float64, y int, attributes, content string) {
		fmt.Fprintf(&body, "  <text x=\"%.0f\" y=\"%d\" %s>%s</text>\n", x, y, attributes, content)
	}
	const heading = `font-size="15" font-weight="600"`
	text(16, 28, heading, fmt.Sprintf("Reads per second in a service of %d processes", serviceProcesses))
	text(16, 47, `class="note"`, "100,000 keys, Zipf 1.01, 600-byte structs, one machine. "+
		"Higher is better. Each group of bars has its own scale.")
	y := 66
	empty := true
	for _, row := range r.Settings.Service.Rows {
		contenders := r.measuredIn(row)
		if row.Rate > 0 || !row.sharesCluster(serviceRow{Processes: serviceProcesses}) || len(contenders) == 0 {
			continue
		}
		empty = false
		text(16, y+14, heading, fmt.Sprintf("%v%% writes", row.Writes))
		figure := row.figure("throughput")
		highest := math.SmallestNonzeroFloat64
		for _, c := range contenders {
			highest = max(highest, r.summary(c, figure).median)
		}
		for _, c := range contenders {
			class := "other"
			weight := `font-weight="400"`
			if isPeercache(c) {
				class = "peercache"
				weight = `font-weight="600"`
			}
			stale := `<tspan class="note" dx="10">0 stale</tspan>`
			if share := r.staleShare(c, row); share != "0" {
				stale = `<tspan class="stale" dx="10">` + html.EscapeString(share) + " stale</tspan>"
			}
			thousands := r.summary(c, figure).median
			width := max(1, barWidth*(thousands/highest))
			text(barX-10, y+14, `text-anchor="end" `+weight, html.EscapeString(c))
			fmt.Fprintf(&body, "  <rect class=%q x=\"%d\" y=\"%d\" width=\"%.1f\" height=\"19\" rx=\"2\"/>\n",
				class, barX, y, width)
			text(barX+width+6, y+14, weight, withCommas(1e3*math.Round(thousands))+stale)
			y += lineHeight
		}
		y += 16
	}
	if empty {
		return nil, errors.New("no results to chart: the chart shows flat-out workloads of the default cluster size")
	}
	const title = "Reads per second and stale reads in a whole service"
	return fmt.Appendf(nil, chartFormat, y, y-1, title, "service", body.String()), nil
}
