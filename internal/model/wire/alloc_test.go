package wire

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAllocUninitialized(t *testing.T) {
	for _, n := range []int{0, 1, 100, 1 << 20} {
		b := AllocUninitialized(n)
		require.Empty(t, b)
		require.Equal(t, n, cap(b))
		first := append(b, make([]byte, n)...)
		require.Len(t, first, n)
		if n > 0 {
			require.Same(t, &b[:1][0], &first[0])
		}
	}
}
