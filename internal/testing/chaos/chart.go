//go:build unix

package chaos

import (
	"fmt"
	"math"
)

const chartHead = `<svg xmlns="http://www.w3.org/2000/svg" width="840" height="470" viewBox="0 0 840 470"
     role="img" font-family="system-ui, -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif" font-size="13">
<title>Resource usage during the soak run</title>
<style>
  .card { fill: #ffffff; stroke: #d0d7de }
  text { fill: #1f2328 }
  path { stroke: #8c959f; stroke-opacity: 0.3 }
  polyline { fill: none; stroke-linejoin: round }
  .permanent { stroke: #0969da; stroke-width: 1.3 }
  .replaced { stroke: #8c959f; stroke-width: 0.7; stroke-opacity: 0.6 }
  @media (prefers-color-scheme: dark) {
    .card { fill: #0d1117; stroke: #3d444d }
    text { fill: #e6edf3 }
    .permanent { stroke: #4493f8 }
  }
</style>
<rect class="card" x="0.5" y="0.5" width="839" height="469" rx="6"/>
<text x="16" y="28">Blue: the two processes that stay up. Gray: the three processes that are replaced.</text>
`

// Chart returns an SVG image with a panel for each resource, in which each peer
// has a line.
func (u *Usage) Chart() []byte {
	const width, height, divisions = 340, 150, 4
	svg := []byte(chartHead)
	add := func(format string, args ...any) { svg = fmt.Appendf(svg, format, args...) }
	minutes := u.samples[len(u.samples)-1].at.Minutes()
	for r := range resources {
		highest := float64(divisions)
		for _, s := range u.samples {
			for _, usage := range s.peers {
				highest = max(highest, usage[r])
			}
		}
		// Round the distance between the grid lines up to one significant digit.
		unit := math.Pow(10, math.Floor(math.Log10(highest/divisions)))
		step := unit * math.Ceil(highest/divisions/unit)

		add(`<g transform="translate(%d %d)">`+"\n", 56+410*int(r%2), 76+210*int(r/2))
		add(`<text y="-12" font-weight="600">%v</text>`+"\n", r)
		for i := range divisions + 1 {
			y := height - i*height/divisions
			add(`<path d="M0 %dh%d"/><text x="-6" y="%d" text-anchor="end">%.0f</text>`, y, width, y+4, float64(i)*step)
			add(`<text x="%d" y="%d" text-anchor="middle">%.3g min</text>`+"\n",
				i*width/divisions, height+20, float64(i)*minutes/divisions)
		}
		for peer := basePeers - 1; peer >= 0; peer-- { // Draw the permanent peers on top.
			class := "replaced"
			if peer < permanentPeers {
				class = "permanent"
			}
			add(`<polyline class="%s" points="`, class)
			for _, s := range u.samples {
				add("%.0f,%.0f ", width*s.at.Minutes()/minutes, height*(1-s.peers[peer][r]/step/divisions))
			}
			add("\"/>\n")
		}
		add("</g>\n")
	}
	return append(svg, "</svg>\n"...)
}
