package inspect

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/state/store"
)

func TestPartialCensus(t *testing.T) {
	c := census{available: map[uint32]tally{1: {entries: 100, live: 75}}, partial: true, primaryShare: 0.5}
	require.EqualValues(t, 3000, c.keys(&store.Namespace{ID: 1}, 8000))
	require.EqualValues(t, 5, c.keys(&store.Namespace{ID: 2}, 10), "a small cache outside the sample")
}
