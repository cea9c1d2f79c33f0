package main

import (
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"unicode/utf8"
)

// A summary holds the median and range of one metric over all rounds.
type summary struct {
	median, lowest, highest float64
	rounds                  int
}

func summarize(values []float64) summary {
	v := slices.Sorted(slices.Values(values))
	n := len(v)
	if n == 0 {
		return summary{median: math.NaN()}
	}
	return summary{median: (v[(n-1)/2] + v[n/2]) / 2, lowest: v[0], highest: v[n-1], rounds: n}
}

// summary returns the median and range of one metric for a contender.
func (r *Result) summary(contender, figure string) summary {
	var values []float64
	for _, f := range r.Figures[contender] {
		if v, ok := f[figure]; ok {
			values = append(values, v)
		}
	}
	return summarize(values)
}

// best returns the best median of a metric among the competitors, or NaN if no
// competitor reported it.
func (r *Result) best(figure string, higherIsBetter bool) float64 {
	best := math.NaN()
	for _, c := range r.Section.Contenders {
		v := r.summary(c, figure).median
		better := (higherIsBetter && v > best) || (!higherIsBetter && v < best)
		if !isPeercache(c) && (math.IsNaN(best) || better) {
			best = v
		}
	}
	return best
}

// cell formats one table cell: the median, the range, and the ratio to the best
// competitor.
func (r *Result) cell(contender string, col Column) string {
	v := r.summary(contender, col.Figure)
	if math.IsNaN(v.median) {
		return "-"
	}
	s := fmt.Sprintf("%.*f", col.Digits, v.median)
	if v.rounds > 1 && v.lowest != v.highest {
		s += fmt.Sprintf(" (%.*f-%.*f)", col.Digits, v.lowest, col.Digits, v.highest)
	}
	if best := r.best(col.Figure, col.HigherIsBetter); !col.NoRatio && best > 0 && v.median > 0 {
		s += fmt.Sprintf(" ×%.2f", v.median/best)
	}
	return s
}

// print writes the section's heading, description and table to w as Markdown.
func (r *Result) print(w io.Writer) {
	s := r.Section
	fmt.Fprintf(w, "## %s\n\n%s\n\n", s.Title, wrap(s.Text))
	switch {
	case s.Tables != nil:
		for i, rows := range s.Tables(r) {
			if i > 0 {
				fmt.Fprintln(w)
			}
			printRows(w, rows)
		}
	case s.Transposed:
		printRows(w, r.transposedRows())
	default:
		printRows(w, r.contenderRows(s.Columns))
	}
	for _, c := range s.Contenders {
		if err := r.Failed[c]; err != nil {
			fmt.Fprintf(w, "\n%s could not be measured: %v\n", c, err)
		}
	}
	fmt.Fprintln(w)
}

// contenderRows returns a table with one row for each measured contender.
func (r *Result) contenderRows(columns []Column) [][]string {
	s := r.Section
	head := []string{""}
	for _, col := range columns {
		head = append(head, col.Heading)
	}
	rows := [][]string{head}
	for _, c := range s.Contenders {
		if len(r.Figures[c]) == 0 {
			continue
		}
		row := []string{displayName(c)}
		for _, col := range columns {
			row = append(row, r.cell(c, col))
		}
		rows = append(rows, row)
	}
	return rows
}

// transposedRows returns a table with one row for each metric and one row for
// each of the section's averages (see Mean). It assumes that every metric is a
// percentage for which higher is better.
func (r *Result) transposedRows() [][]string {
	s := r.Section
	var measured []string
	names := map[string]bool{}
	for _, c := range s.Contenders {
		if len(r.Figures[c]) == 0 {
			continue
		}
		measured = append(measured, c)
		for _, f := range r.Figures[c] {
			for n := range f {
				names[n] = true
			}
		}
	}
	head := []string{""}
	for _, c := range measured {
		head = append(head, displayName(c))
	}
	head = append(head, "peercache lead")
	rows := [][]string{head}
	row := func(title string, figures []string) {
		cells := []string{title}
		own := math.Inf(-1)
		other := math.Inf(-1)
		for _, c := range measured {
			sum := 0.0
			for _, f := range figures {
				sum += r.summary(c, f).median
			}
			mean := sum / float64(len(figures))
			if math.IsNaN(mean) { // the contender did not report this metric
				cells = append(cells, "-")
				continue
			}
			if isPeercache(c) {
				own = max(own, mean)
			} else {
				other = max(other, mean)
			}
			cells = append(cells, fmt.Sprintf("%.2f", mean))
		}
		lead := "-"
		if !math.IsInf(own-other, 0) && !math.IsNaN(own-other) {
			lead = fmt.Sprintf("%+.2f", own-other)
		}
		rows = append(rows, append(cells, lead))
	}
	all := slices.Sorted(maps.Keys(names))
	for _, f := range all {
		row(f, []string{f})
	}
	for _, m := range s.Means {
		match := slices.DeleteFunc(slices.Clone(all), func(f string) bool { return !m.Match(f) })
		if len(match) > 0 {
			row("**"+m.Heading+"**", match)
		}
	}
	return rows
}

// displayName returns the contender's label in a table, in bold for peercache.
func displayName(contender string) string {
	if isPeercache(contender) {
		return "**" + contender + "**"
	}
	return contender
}

// printRows writes a Markdown table, padding the cells so that the columns line
// up in plain text.
func printRows(w io.Writer, rows [][]string) {
	width := make([]int, len(rows[0]))
	for _, row := range rows {
		for i, cell := range row {
			width[i] = max(width[i], len([]rune(cell)), 3)
		}
	}
	line := func(row []string) {
		for i, cell := range row {
			fmt.Fprintf(w, "| %s%s ", cell, strings.Repeat(" ", width[i]-len([]rune(cell))))
		}
		fmt.Fprintln(w, "|")
	}
	line(rows[0])
	for i := range width {
		fmt.Fprintf(w, "|%s", strings.Repeat("-", width[i]+2))
	}
	fmt.Fprintln(w, "|")
	for _, row := range rows[1:] {
		line(row)
	}
}

// wrap breaks each line of text at spaces so that it fits in 100 columns.
func wrap(text string) string {
	const width = 100
	var lines []string
	for paragraph := range strings.SplitSeq(text, "\n") {
		line := ""
		for word := range strings.FieldsSeq(paragraph) {
			switch {
			case line == "":
				line = word
			case utf8.RuneCountInString(line+" "+word) > width:
				lines = append(lines, line)
				line = word
			default:
				line += " " + word
			}
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n")
}
