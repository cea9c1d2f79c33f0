// Package cborcodec stores the values of a cache as CBOR (RFC 8949), using
// github.com/fxamacker/cbor. CBOR is smaller than JSON and faster to decode, and
// it supports NaN, strings that are not valid UTF-8, and map keys of any type.
//
//	users, err := peercache.New(node, "users", peercache.Options[User]{
//		Codec: cborcodec.Codec[User]{},
//	})
//
// docs/CODECS.md compares the codecs and lists the types that need care.
package cborcodec

import (
	"bytes"
	"errors"
	"math"
	"reflect"
	"sync"

	"github.com/fxamacker/cbor/v2"

	"github.com/peercache/peercache/internal/base/codec"
)

// Codec is a peercache.Codec that encodes values of type V as CBOR. The zero
// Codec is ready to use and is safe for concurrent use.
//
// Struct fields are named by their cbor tag, or else by their json tag. A type
// can encode itself with MarshalCBOR, MarshalBinary or MarshalText and the
// matching unmarshal method; MarshalJSON is not used. In an interface value,
// integers are decoded as int64 and maps as map[string]any.
type Codec[V any] struct{}

// Append appends the CBOR encoding of v to dst. It verifies the encoding by
// decoding it, and returns an error that names the field if the decoded value
// differs from v. docs/CODECS.md lists the differences that are
// tolerated.
func (Codec[V]) Append(dst []byte, v V) ([]byte, error) {
	f, err := format()
	if err != nil {
		return dst, err
	}
	return f.Append(dst, &v)
}

// Decode returns the value that data encodes. Fields that V does not have are
// ignored, so a struct can gain fields between two versions of a program.
func (Codec[V]) Decode(data []byte) (v V, err error) {
	f, err := format()
	if err == nil {
		err = f.Unmarshal(data, &v)
	}
	return v, err
}

// maxDepth is the nesting limit. It matches the limit of encoding/json.
const maxDepth = 10_000

var format = sync.OnceValues(func() (*codec.Format, error) {
	encoder, encoderErr := cbor.EncOptions{
		Time:          cbor.TimeRFC3339Nano, // the default drops fractions of a second
		TimeTag:       cbor.EncTagRequired,
		TextMarshaler: cbor.TextMarshalerTextString,
	}.UserBufferEncMode()
	decoder, decoderErr := cbor.DecOptions{
		MaxNestedLevels:  maxDepth,
		MaxArrayElements: math.MaxInt32,
		MaxMapPairs:      math.MaxInt32,
		IntDec:           cbor.IntDecConvertSignedOrBigInt,
		DefaultMapType:   reflect.TypeFor[map[string]any](),
		UTF8:             cbor.UTF8DecodeInvalid,
		TextUnmarshaler:  cbor.TextUnmarshalerTextString,
	}.DecMode()
	if err := errors.Join(encoderErr, decoderErr); err != nil {
		return nil, err
	}
	return &codec.Format{
		Name:     "CBOR",
		TagKeys:  []string{"cbor", "json"},
		MaxDepth: maxDepth,
		Marshal: func(dst []byte, ptr any) ([]byte, error) {
			buf := bytes.NewBuffer(dst)
			err := encoder.MarshalToBuffer(ptr, buf)
			return buf.Bytes(), err
		},
		Unmarshal: decoder.Unmarshal,
	}, nil
})
