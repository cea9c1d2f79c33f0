package near

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// hasKey distinguishes keys that differ in a single bit or only in length.
func TestEntryMatchesOnlyItsKey(t *testing.T) {
	var keys []string
	for n := range maxShortKey + 3 {
		for _, fill := range []string{"\x00", "\xff"} {
			key := strings.Repeat(fill, n)
			keys = append(keys, key)
			for i := range 8 * n {
				other := []byte(key)
				other[i/8] ^= 1 << (i % 8)
				keys = append(keys, string(other))
			}
		}
	}
	for _, key := range keys {
		var e Entry
		e.setKey(1, key)
		for _, other := range keys {
			if e.hasKey(other, pack(other)) != (key == other) {
				require.Failf(t, "wrong hasKey result", "entry %q, key %q", key, other)
			}
		}
	}
}

// Value works for value types of any size and alignment.
func TestValuesOfAnyType(t *testing.T) {
	checkRoundTrip(t, struct{}{})
	checkRoundTrip(t, byte(7))
	checkRoundTrip(t, [3]uint16{1, 2, 3})
	checkRoundTrip(t, any("v"))
	checkRoundTrip(t, new(7))
	checkRoundTrip(t, [100]string{0: "first", 99: "last"})
}

func checkRoundTrip[V any](t *testing.T, v V) {
	n := newTyped[V](1<<20, stoppedClock)
	require.True(t, n.add(1, "k", v, 1))
	got, ok := n.read(1, "k")
	require.True(t, ok)
	require.Equal(t, v, got)
}
