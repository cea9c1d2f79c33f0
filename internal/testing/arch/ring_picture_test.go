package arch_test

import (
	"fmt"
	"math"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// ringOwners lists the primary and the replica of each shard drawn in
// docs/ring.svg.
const ringOwners = "AB BC CA BA AC CB AB BC CA BA AC CB"

var ownerColors = map[byte]string{'A': "#0969da", 'B': "#1a7f37", 'C': "#bc4c00"}

// TestRingPicture checks that docs/ring.svg matches the output of drawRing.
func TestRingPicture(t *testing.T) {
	name := path.Join(root, "docs/ring.svg")
	picture := drawRing()
	if *draw {
		require.NoError(t, os.WriteFile(name, []byte(picture), 0o644))
	}
	drawn, err := os.ReadFile(name)
	require.NoError(t, err)
	require.Equal(t, picture, string(drawn), "run go test ./internal/testing/arch -draw")
}

func drawRing() string {
	var b strings.Builder
	b.WriteString(ringHead)
	shards := strings.Fields(ringOwners)
	for i, owners := range shards {
		for replica, band := range []struct{ radius, width float64 }{{112, 24}, {84, 14}} {
			const x, y, gap = 170, 150, 0.02
			point := func(angle float64) string {
				return fmt.Sprintf("%.1f %.1f", x+band.radius*math.Sin(angle), y-band.radius*math.Cos(angle))
			}
			part := 2 * math.Pi / float64(len(shards))
			fmt.Fprintf(
				&b,
				`<path d="M%sA%.0f %.0f 0 0 1 %s" fill="none" stroke="%s" stroke-width="%.0f"/>`+"\n",
				point(
					float64(i)*part+gap,
				),
				band.radius,
				band.radius,
				point(float64(i+1)*part-gap),
				ownerColors[owners[replica]],
				band.width,
			)
		}
	}
	return b.String() + ringRequest
}

const ringHead = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 880 330" font-family="system-ui, sans-serif" font-size="14">
<title>The ring of shards, and the read path of a Get for a key that is not cached yet</title>
<rect width="880" height="330" fill="#ffffff"/>
<defs><marker id="tip" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="8" markerHeight="8" orient="auto"><path d="M0 0L10 5L0 10z" fill="#1f2328"/></marker></defs>
`

// ringRequest is the part of the picture that shows the path of a Get, to the
// right of the ring.
const ringRequest = `<text x="170" y="146" text-anchor="middle" fill="#1f2328">4,096 shards</text>
<text x="170" y="165" text-anchor="middle" fill="#1f2328">of keys</text>
<text x="170" y="292" text-anchor="middle" fill="#1f2328" font-size="13">outer band: each shard's primary</text>
<text x="170" y="310" text-anchor="middle" fill="#1f2328" font-size="13">inner band: its replica</text>
<rect x="360" y="90" width="130" height="100" rx="10" fill="#0969da" fill-opacity="0.08" stroke="#0969da" stroke-width="2"/>
<text x="425" y="116" text-anchor="middle" fill="#0969da" font-weight="600">process A</text>
<text x="425" y="142" text-anchor="middle" fill="#1f2328" font-size="13">calls Get</text>
<text x="425" y="162" text-anchor="middle" fill="#1f2328" font-size="13">for key 42</text>
<rect x="545" y="90" width="130" height="100" rx="10" fill="#1a7f37" fill-opacity="0.08" stroke="#1a7f37" stroke-width="2"/>
<text x="610" y="116" text-anchor="middle" fill="#1a7f37" font-weight="600">process B</text>
<text x="610" y="142" text-anchor="middle" fill="#1f2328" font-size="13">primary</text>
<text x="610" y="162" text-anchor="middle" fill="#1f2328" font-size="13">for key 42</text>
<rect x="730" y="90" width="130" height="100" rx="10" fill="#bc4c00" fill-opacity="0.08" stroke="#bc4c00" stroke-width="2"/>
<text x="795" y="116" text-anchor="middle" fill="#bc4c00" font-weight="600">process C</text>
<text x="795" y="142" text-anchor="middle" fill="#1f2328" font-size="13">replica</text>
<text x="795" y="162" text-anchor="middle" fill="#1f2328" font-size="13">for key 42</text>
<line x1="425" y1="40" x2="425" y2="86" stroke="#1f2328" stroke-width="1.5" marker-end="url(#tip)"/>
<text x="425" y="30" text-anchor="middle" fill="#1f2328" font-size="13">1. users.Get(ctx, "42")</text>
<line x1="492" y1="140" x2="541" y2="140" stroke="#1f2328" stroke-width="1.5" marker-end="url(#tip)"/>
<text x="517" y="80" text-anchor="middle" fill="#1f2328" font-size="13">2. request</text>
<line x1="610" y1="192" x2="610" y2="246" stroke="#1f2328" stroke-width="1.5" marker-end="url(#tip)"/>
<text x="622" y="224" text-anchor="start" fill="#1f2328" font-size="13">3. Load, once for all callers</text>
<rect x="545" y="250" width="130" height="34" rx="6" fill="#f6f8fa" stroke="#8c959f"/>
<text x="610" y="272" text-anchor="middle" fill="#1f2328" font-size="13">your database</text>
<line x1="677" y1="140" x2="726" y2="140" stroke="#1f2328" stroke-width="1.5" marker-end="url(#tip)"/>
<text x="702" y="80" text-anchor="middle" fill="#1f2328" font-size="13">4. replicate</text>
<text x="425" y="224" text-anchor="middle" fill="#1f2328" font-size="13">keys that A owns are</text>
<text x="425" y="242" text-anchor="middle" fill="#1f2328" font-size="13">read from local memory</text>
</svg>
`
