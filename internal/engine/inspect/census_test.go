package inspect

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPartialCensus(t *testing.T) {
	c := census{available: map[uint32]tally{1: {entries: 100, live: 75}}, partial: true, primaryShare: 0.5}
	require.EqualValues(t, 3000, c.availableKeys(1, 8000))
	require.EqualValues(t, 5, c.availableKeys(2, 10), "a small cache outside the sample")

	c.available[3] = tally{entries: 2000, live: 1500}
	c.scale = 10
	require.EqualValues(t, 15_000, c.availableKeys(3, 60_000), "a third of the entries were handed off")
}
