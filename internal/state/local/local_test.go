package local

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestIncarnationsDiffer(t *testing.T) {
	now := time.Now()
	seen := make(map[uint64]bool)
	for range 3 { // with 100 samples, 1 in 7,000 runs would have a collision
		seen[newIncarnation(now, 0)] = true
	}
	require.Len(t, seen, 3, "incarnations generated at the same time must differ")
	require.Less(
		t,
		newIncarnation(now, 0),
		newIncarnation(now.Add(20*time.Millisecond), 0),
		"a later start must have a greater incarnation",
	)
	require.Greater(t, newIncarnation(time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC), 0), newIncarnation(now, 0))
	for incarnation := range seen {
		parsed, err := ParseIncarnation(GossipName(incarnation))
		require.NoError(t, err)
		require.Equal(t, incarnation, parsed)
	}
	malformed := []string{
		"", "1", "000000000000000g", "00000000000000001", "+000000000000001", "ABCDEF0000000000",
	}
	for _, name := range malformed {
		_, err := ParseIncarnation(name)
		require.Error(t, err, name)
	}
}
