package codec

import (
	"encoding/json/jsontext"
	"errors"
	"math"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

type (
	appendsText    int8
	appendsByPtr   uint64
	marshalsTo     int
	unmarshalsFrom int
	streamsBoth    int
)

func (appendsText) AppendText(b []byte) ([]byte, error)   { return append(b, "name"...), nil }
func (*appendsByPtr) AppendText(b []byte) ([]byte, error) { return append(b, "name"...), nil }

func (marshalsTo) MarshalJSONTo(e *jsontext.Encoder) error {
	return e.WriteToken(jsontext.String("name"))
}

func (*unmarshalsFrom) UnmarshalJSONFrom(*jsontext.Decoder) error { return errors.New("want a name") }

func (n streamsBoth) MarshalJSONTo(e *jsontext.Encoder) error {
	return e.WriteToken(jsontext.String(strconv.Itoa(int(n))))
}

func (n *streamsBoth) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	token, err := d.ReadToken()
	if err != nil {
		return err
	}
	*(*int)(n), err = strconv.Atoi(token.String())
	return err
}

func requireStoredAsJSON[V any](t *testing.T, v V, want string) {
	t.Helper()
	c, id, err := For[V](nil)
	require.NoError(t, err)
	require.Equal(t, JSONID, id)
	data, err := Encode(c, nil, v)
	require.NoError(t, err)
	require.Equal(t, want, string(data))
	got, err := DecodeOf(c, id, id, data)
	require.NoError(t, err)
	require.Equal(t, v, got)
}

// Since Go 1.27, encoding/json calls these methods.
func TestIntegerWithOneWayMethodIsANumber(t *testing.T) {
	requireStoredAsJSON(t, appendsText(-128), "-128")
	requireStoredAsJSON(t, appendsByPtr(math.MaxUint64), "18446744073709551615")
	requireStoredAsJSON(t, marshalsTo(7), "7")
	requireStoredAsJSON(t, unmarshalsFrom(7), "7")
	requireStoredAsJSON(t, streamsBoth(7), `"7"`)

	_, err := Decode[appendsText](decimalCodec[appendsText]{}, []byte("128"))
	require.EqualError(t, err, "decode codec.appendsText: value out of range")
	_, err = Decode[appendsByPtr](decimalCodec[appendsByPtr]{}, []byte(`"secret"`))
	require.EqualError(t, err, "decode codec.appendsByPtr: invalid syntax")
}
