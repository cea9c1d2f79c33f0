package wire

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExtensionFields(t *testing.T) {
	const x Extensions = "\x7f\x03new\x01\x01a\x7e\x00"
	value, others := x.Cut(1)
	require.Equal(t, "a", string(value))
	require.EqualValues(t, "\x7f\x03new\x7e\x00", others)

	value, all := x.Cut(2)
	require.Nil(t, value)
	require.Equal(t, x, all)

	require.Equal(t, others+"\x01\x02bc", x.With(1, []byte("bc")))
	require.Equal(t, others, x.With(1, nil))
	require.Equal(t, others, x.With(1, make([]byte, MaxRecordExtensions-len(others))), "too large")
}
