package codec

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestBasicNames checks the literals against the names that Go 1.27 gives the types,
// which release 0.1.0 stores. If Go renames a type, change this test and not the literal.
func TestBasicNames(t *testing.T) {
	index := basicLayouts()
	require.Len(t, index.byType, 116)
	for typ, l := range index.byType {
		require.Equal(t, typ.String(), l.name)
		require.Equal(t, typ, index.byName[l.name].typ)
	}
}

func TestRawMessageIsReadUnderBothNames(t *testing.T) {
	c, _, err := For[[]any](nil)
	require.NoError(t, err)
	raw := json.RawMessage(`{"a":1}`)
	for prefix, value := range map[string]any{
		"": raw, "*": &raw, "[]": []json.RawMessage{raw}, "map[string]": map[string]json.RawMessage{"k": raw},
	} {
		written, err := Encode(c, nil, []any{value})
		require.NoError(t, err)
		name := appendString(nil, prefix+"jsontext.Value")
		require.Contains(t, string(written), string(name))
		byGo126 := bytes.Replace(written, name, appendString(nil, prefix+"json.RawMessage"), 1)
		for _, data := range [][]byte{written, byGo126} {
			got, err := Decode(c, data)
			require.NoError(t, err)
			require.Equal(t, []any{value}, got)
		}
	}
}

type genericCodec[V any] struct{ JSON[V] }

func TestCustomCodecOfRawMessageReadsBothIDs(t *testing.T) {
	const prefix = "github.com/peercache/peercache/internal/base/codec.genericCodec["
	c, id, err := For[[]json.RawMessage](genericCodec[[]json.RawMessage]{})
	require.NoError(t, err)
	require.Equal(t, customCodecID(prefix+"[]encoding/json/jsontext.Value]"), id)

	got, err := DecodeOf(c, id, customCodecID(prefix+"[]encoding/json.RawMessage]"), []byte("[1]"))
	require.NoError(t, err)
	require.Equal(t, []json.RawMessage{[]byte("1")}, got)
	_, err = DecodeOf(c, id, customCodecID(prefix+"[]int]"), []byte("[1]"))
	require.ErrorContains(t, err, "value was encoded as custom Codec")
}
