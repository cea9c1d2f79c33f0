package core

import (
	"reflect"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/near"
)

// A ValueType is everything that a core knows about V.
type ValueType struct {
	valueCodec
	pointer     reflect.Type         // *V
	items       near.Items           // stores a V in the near cache
	codecID     uint16               // stored with each entry
	fingerprint protocol.Fingerprint // stored with each loaded entry
}

// holds reports whether v is a value of this type. A load can outlive its cache, and
// return its result to a cache that has the same name but another type.
func (t *ValueType) holds(v any) bool { return reflect.TypeOf(v) == t.pointer }

// isPlainBytes reports whether V is exactly []byte or string, and has the default codec.
func (t *ValueType) isPlainBytes() bool {
	return (t.codecID == codec.BytesID && t.pointer == reflect.TypeFor[*[]byte]()) ||
		(t.codecID == codec.StringID && t.pointer == reflect.TypeFor[*string]())
}

// mayShare reports whether a part of a newly decoded value may refer to objects that other
// goroutines use. Only the application's code can add such references.
func (t *ValueType) mayShare(part reflect.Type) bool {
	return t.codecID >= codec.MinCustomID || codec.HasUnmarshalMethod(part)
}

// A valueCodec creates, encodes and decodes the values of a core.
type valueCodec interface {
	// newValue returns a new zero value.
	newValue() any
	// encode returns the encoding of v, and the codec ID to store with it.
	encode(v any, limit codec.Limit) (data []byte, codecID uint16, err error)
	// decode stores in v the value that the codec with the given ID has encoded as data.
	decode(codecID uint16, data []byte, v any) error
}

// NewValueType returns the ValueType for V. custom is Options.Codec.
func NewValueType[V any](custom codec.Codec[V]) (ValueType, error) {
	c, id, err := codec.For(custom)
	if err != nil {
		return ValueType{}, err
	}
	return ValueType{
		valueCodec:  &typedCodec[V]{codec: c, id: id},
		pointer:     reflect.TypeFor[*V](),
		items:       near.ItemsOf[V](),
		codecID:     id,
		fingerprint: protocol.Fingerprint(codec.Fingerprint(c)),
	}, nil
}

// A typedCodec implements valueCodec.
type typedCodec[V any] struct {
	codec codec.Codec[V]
	id    uint16
}

func (t *typedCodec[V]) newValue() any { return new(V) }

func (t *typedCodec[V]) encode(v any, limit codec.Limit) (data []byte, codecID uint16, err error) {
	data, err = codec.EncodeWithin(t.codec, nil, *v.(*V), limit)
	if err != nil {
		return nil, 0, err
	}
	return data, codec.IDOf(t.codec, t.id, *v.(*V)), nil
}

func (t *typedCodec[V]) decode(codecID uint16, data []byte, v any) (err error) {
	*v.(*V), err = codec.DecodeOf(t.codec, t.id, codecID, data)
	return err
}
