package main

import (
	"errors"
	"fmt"
	"html"
	"math"
	"strings"
)

// scaleChart draws a panel for each metric, with a bar for each cluster size.
func scaleChart(r *Result) ([]byte, error) {
	if len(r.Figures[scaleContender]) == 0 {
		return nil, errors.New("no results to chart")
	}
	const columns, panelWidth, barX, barWidth, lineHeight = 3, 274, 32, 170, 20
	const title = "Large fleets with modest traffic"
	var body strings.Builder
	text := func(x, y int, attributes, content string) {
		fmt.Fprintf(&body, "  <text x=\"%d\" y=\"%d\" %s>%s</text>\n", x, y, attributes, html.EscapeString(content))
	}
	text(16, 28, `font-size="15" font-weight="600"`, title)
	text(16, 47, `class="note"`, "By number of members. Virtual time, 2 ms round trip. "+
		"Lower is better, except for reads in process.")
	shapes, sizes := selectedScale(r.Settings)
	panel := 0
	height := 0
	for _, shape := range shapes {
		for _, m := range shape.metrics {
			x := 16 + panel%columns*panelWidth
			y := 80 + panel/columns*(56+lineHeight*len(sizes))
			panel++
			text(x, y, `font-weight="600"`, shape.title)
			text(x, y+17, `class="note"`, m.Heading)
			value := func(n int) float64 { return r.summary(scaleContender, shape.figure(m.Figure, n)).median }
			highest := math.SmallestNonzeroFloat64
			if strings.HasSuffix(m.Heading, "%") {
				highest = 100
			}
			for _, n := range sizes {
				highest = max(highest, value(n))
			}
			y += 26
			for _, n := range sizes {
				width := max(1, int(barWidth*(value(n)/highest)))
				text(x+barX-7, y+13, `class="note" text-anchor="end"`, fmt.Sprint(n))
				fmt.Fprintf(&body, `  <rect class="peercache" x="%d" y="%d" width="%d" height="16" rx="2"/>`+"\n",
					x+barX, y, width)
				text(x+barX+width+6, y+13, `font-weight="400"`, fmt.Sprintf("%.*f", m.Digits, value(n)))
				y += lineHeight
			}
			height = y + 12
		}
	}
	return fmt.Appendf(nil, chartFormat, height, height-1, title, "scale", body.String()), nil
}
