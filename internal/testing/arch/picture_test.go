package arch_test

import (
	"flag"
	"fmt"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var draw = flag.Bool("draw", false, "regenerate the pictures in docs")

// TestPicture checks that docs/packages.svg shows the current packages.
func TestPicture(t *testing.T) {
	name := path.Join(root, "docs/packages.svg")
	picture := drawLayers(t)
	if *draw {
		require.NoError(t, os.WriteFile(name, []byte(picture), 0o644))
	}
	drawn, err := os.ReadFile(name)
	require.NoError(t, err)
	require.Equal(t, picture, string(drawn), "run go test ./internal/testing/arch -draw")
}

// drawLayers draws one row per layer, with a box for each package. The boxes of a
// large layer take several lines.
func drawLayers(t *testing.T) string {
	const width, lineHeight, letterWidth, left = 1040, 38, 7.3, 230.0
	var rows strings.Builder
	top := 8
	row := func(l layer, labels []string) {
		var boxes strings.Builder
		x := left
		y := top + 12
		for _, label := range labels {
			w := letterWidth*float64(len(label)) + 20
			if x+w > width-16 {
				x = left
				y += lineHeight
			}
			fmt.Fprintf(&boxes, `<rect x="%.1f" y="%d" width="%.1f" height="30" rx="6" fill="#ffffff" stroke="#0969da"/>
<text x="%.1f" y="%d" text-anchor="middle" font-family="ui-monospace, monospace" fill="#1f2328">%s</text>
`, x, y, w, x+w/2, y+19, label)
			x += w + 8
		}
		height := y + 42 - top
		fmt.Fprintf(&rows, `<rect x="8" y="%d" width="%d" height="%d" rx="8" fill="#ddf4ff"/>
<text x="20" y="%d" font-size="15" font-weight="bold" fill="#1f2328">%s</text>
<text x="20" y="%d" fill="#59636e">%s</text>
%s`, top, width-16, height, top+23, l.name, top+41, l.purpose, boxes.String())
		top += height + 8
	}
	row(
		layer{"API", "package peercache"},
		[]string{"cache.go", "replication.go", "peers.go", "heartbeat.go", "ring.go"},
	)
	for _, l := range layers {
		entries, err := os.ReadDir(path.Join(root, "internal", l.name))
		require.NoError(t, err)
		var packages []string
		for _, e := range entries {
			packages = append(packages, e.Name())
		}
		row(l, packages)
	}
	return fmt.Sprintf(
		`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="system-ui, sans-serif" font-size="12">
<title>The layers of peercache. A package imports its own layer and lower layers.</title>
<rect width="%[1]d" height="%[2]d" fill="#ffffff"/>
%s</svg>
`, width, top, rows.String())
}
