package main

import (
	"bytes"
	"encoding/xml"
	"testing"
	"testing/synctest"
)

// The request counter parses the wire format, so a change of the handshake or the
// framing must not make it miss requests.
func TestScaleCountsRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newScaleCluster(t, 2, Settings{})
		var w scaleWriter
		got := c.observe(func() {
			for range 10 {
				c.must(w.set(c.caches[0], 0))
			}
		})
		if got.applies != 10 || got.writesTo[c.Addr(1)] != 10 {
			t.Errorf("got %+v, want 10 replication requests and 10 writes to the second member", got)
		}
	})
}

func TestScaleChart(t *testing.T) {
	svg, err := scaleChart(&Result{
		Settings: Settings{Scale: ScaleSettings{[]string{"join"}, []int{5, 20}}},
		Figures:  map[string][]Figures{scaleContender: {{"join/5/lost": 12.5, "join/20/lost": 0}}},
	})
	if err != nil || xml.Unmarshal(svg, new(struct{})) != nil || !bytes.Contains(svg, []byte(">12.5<")) {
		t.Errorf("invalid chart: %v\n%s", err, svg)
	}
}
