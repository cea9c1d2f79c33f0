package near

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Keys that differ in one bit, or in their length alone, are told apart.
func TestEntryIsItsKeyAlone(t *testing.T) {
	var keys []string
	for n := range shortKey + 3 {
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
			if e.is(other, pack(other)) != (key == other) {
				require.Failf(t, "wrong answer", "entry %q, key %q", key, other)
			}
		}
	}
}

// Value finds the value of an entry whatever its size and alignment are.
func TestValuesOfAnyType(t *testing.T) {
	keeps(t, struct{}{})
	keeps(t, byte(7))
	keeps(t, [3]uint16{1, 2, 3})
	keeps(t, any("v"))
	keeps(t, new(7))
	keeps(t, [100]string{0: "first", 99: "last"})
}

func keeps[V any](t *testing.T, v V) {
	n := New[V](1<<20, stoppedClock)
	require.True(t, n.add(1, "k", v, 1))
	got, ok := n.read(1, "k")
	require.True(t, ok)
	require.Equal(t, v, got)
}
