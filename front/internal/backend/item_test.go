package backend

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
)

// TestTimestampOfVersion checks that the CAS unique and the write time can be
// derived from the versions of both consistency models.
func TestTimestampOfVersion(t *testing.T) {
	n, err := peercache.Start(t.Context(), peercache.Config{Consensus: consensus.New(consensus.Options{})})
	require.NoError(t, err)
	defer n.Close()
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		c, err := peercache.New(n, consistency.String(), peercache.Options[string]{Consistency: consistency})
		require.NoError(t, err)
		var first, second peercache.Version
		require.NoError(t, c.Set(t.Context(), "k", "1", peercache.ReportVersion(&first)))
		require.NoError(t, c.Set(t.Context(), "k", "2", peercache.ReportVersion(&second)))
		require.Greater(t, CASUniqueOf(&Item{}, second), CASUniqueOf(&Item{}, first))
		require.WithinDuration(t, time.Now(), timeOf(second), time.Minute)
	}
}
