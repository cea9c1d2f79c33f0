// Package codec converts the values of a cache to bytes and back. Its default
// codecs refuse any value that would not decode to the same value.
package codec

import (
	"encoding"
	"errors"
	"fmt"
	"reflect"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache/internal/base/task"
)

// A Codec converts values to bytes and back. See [peercache.Codec].
type Codec[V any] interface {
	Append(dst []byte, v V) ([]byte, error)
	Decode(data []byte) (V, error)
}

// IDs of the built-in codecs. They are part of the wire format and must not
// change. The IDs of custom codecs start at MinCustomID.
const (
	BytesID         uint16 = 1
	StringID        uint16 = 2
	BinaryID        uint16 = 3
	BinaryPointerID uint16 = 4
	JSONID          uint16 = 5
	CBORID          uint16 = 6
	ProtobufID      uint16 = 7
	MinCustomID     uint16 = 256
)

// bundled is implemented by the codecs of packages cborcodec and protocodec.
type bundled interface {
	Check() error
	Fingerprint() uint32
}

// bundledID returns the ID of a bundled codec of type t, and 0 for other types. It
// goes by the package, because a custom codec that embeds a bundled one has the same
// methods but may have another encoding.
func bundledID(t reflect.Type) uint16 {
	switch indirect(t).PkgPath() {
	case "github.com/peercache/peercache/codec/cborcodec":
		return CBORID
	case "github.com/peercache/peercache/codec/protocodec":
		return ProtobufID
	}
	return 0
}

var errInterface = errors.New("it is an interface, and the encoded bytes would not record the concrete type")

// For returns the codec of a cache and the ID that its entries carry.
//
// If custom is nil, For picks the default codec: byte slices and strings are
// stored as they are, types with MarshalBinary and UnmarshalBinary use these
// methods, and all other types use JSON. It returns an error for a type that
// the default codec or a bundled one cannot preserve. Problems that depend on the
// value are reported by the codec's Append.
//
// The ID identifies the encoding and not the type V, so that entries remain
// readable when a struct gains a field.
func For[V any](custom Codec[V]) (codec Codec[V], id uint16, err error) {
	t := reflect.TypeFor[V]()
	if custom != nil {
		if id = bundledID(reflect.TypeOf(custom)); id == 0 {
			return custom, customCodecID(reflect.TypeOf(custom)), nil
		}
		if err := custom.(bundled).Check(); err != nil {
			return nil, 0, fmt.Errorf("values of type %v cannot be stored as %s: %w", t, NameOf(id), err)
		}
		return custom, id, nil
	}
	switch {
	case t == reflect.TypeFor[[]byte]():
		return any(bytesCodec{}).(Codec[V]), BytesID, nil
	case t == reflect.TypeFor[string]():
		return any(stringCodec{}).(Codec[V]), StringID, nil
	case t.Kind() == reflect.Slice && t.Elem() == reflect.TypeFor[byte]():
		return namedBytesCodec[V]{}, BytesID, nil
	case t.Kind() == reflect.String:
		return namedStringCodec[V]{}, StringID, nil
	}
	switch {
	case t.Kind() == reflect.Interface:
		err = errInterface
	case t.Kind() == reflect.Pointer && t.Name() == "" && marshalsBinary(t.Elem()):
		if err = checkMarshal(t.Elem(), "MarshalBinary"); err == nil {
			return binaryPointerCodec[V]{binaryFormat(t.Elem())}, BinaryPointerID, nil
		}
	case marshalsBinary(t):
		if err = checkMarshal(t, "MarshalBinary"); err == nil {
			return binaryCodec[V]{binaryFormat(t)}, BinaryID, nil
		}
	default:
		if err = checkJSONType(t); err == nil {
			return newJSONCodec[V](), JSONID, nil
		}
	}
	return nil, 0, fmt.Errorf("values of type %v need Options.Codec: %w", t, err)
}

// NameOf returns a human-readable name for a codec ID.
func NameOf(id uint16) string {
	switch id {
	case BytesID:
		return "bytes"
	case StringID:
		return "string"
	case BinaryID, BinaryPointerID:
		return fmt.Sprintf("MarshalBinary (%d)", id)
	case JSONID:
		return "JSON"
	case CBORID:
		return "CBOR"
	case ProtobufID:
		return "protobuf"
	}
	return fmt.Sprintf("custom Codec (%d)", id)
}

// customCodecID derives a codec ID from the fully qualified name of the codec's
// type. A type and a pointer to it have the same ID.
func customCodecID(t reflect.Type) uint16 {
	for t.Kind() == reflect.Pointer && t.Name() == "" {
		t = t.Elem()
	}
	name := t.PkgPath() + "." + t.Name()
	if t.Name() == "" {
		name = t.String()
	}
	return MinCustomID + uint16(xxhash.Sum64String(name)%uint64(1<<16-int(MinCustomID)))
}

// Encode appends the encoding of v to dst. On error, it returns dst unchanged.
// A panic in the codec is returned as an error.
func Encode[V any](c Codec[V], dst []byte, v V) (out []byte, err error) {
	defer func() {
		if p := recover(); p != nil {
			out, err = dst, fmt.Errorf("encode %T: %w", v, task.NewPanicError(p))
		}
	}()
	out, err = c.Append(dst, v)
	if err == nil && len(out) < len(dst) {
		err = errors.New("Codec.Append returned a slice shorter than dst")
	}
	if err != nil {
		return dst, fmt.Errorf("encode %T: %w", v, err)
	}
	return out, nil
}

// Decode decodes data with c. A panic in the codec is returned as an error.
func Decode[V any](c Codec[V], data []byte) (v V, err error) {
	defer func() {
		if p := recover(); p != nil {
			var zero V
			v, err = zero, fmt.Errorf("decode %T: %w", zero, task.NewPanicError(p))
		}
	}()
	if v, err = c.Decode(data); err != nil {
		var zero V
		return zero, fmt.Errorf("decode %T: %w", zero, err)
	}
	return v, nil
}

type bytesCodec struct{}

func (bytesCodec) Append(dst, v []byte) ([]byte, error) { return append(dst, v...), nil }
func (bytesCodec) Decode(data []byte) ([]byte, error)   { return clone(data), nil }

// clone returns a copy of data. It is never nil.
func clone(data []byte) []byte {
	v := make([]byte, len(data)) // the compiler skips zeroing when copy follows make
	copy(v, data)
	return v
}

type stringCodec struct{}

func (stringCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }
func (stringCodec) Decode(data []byte) (string, error)          { return string(data), nil }

// namedBytesCodec is for types with the underlying type []byte.
type namedBytesCodec[V any] struct{}

func (namedBytesCodec[V]) Append(dst []byte, v V) ([]byte, error) {
	return append(dst, reflect.ValueOf(v).Bytes()...), nil
}

func (namedBytesCodec[V]) Decode(data []byte) (v V, err error) {
	reflect.ValueOf(&v).Elem().SetBytes(clone(data))
	return v, nil
}

// namedStringCodec is for types with the underlying type string.
type namedStringCodec[V any] struct{}

func (namedStringCodec[V]) Append(dst []byte, v V) ([]byte, error) {
	return append(dst, reflect.ValueOf(v).String()...), nil
}

func (namedStringCodec[V]) Decode(data []byte) (v V, err error) {
	reflect.ValueOf(&v).Elem().SetString(string(data))
	return v, nil
}

// binaryFormat returns the format of a type t with MarshalBinary and
// UnmarshalBinary methods.
func binaryFormat(t reflect.Type) *Format {
	format := methodFormat(t, "MarshalBinary",
		encoding.BinaryMarshaler.MarshalBinary, encoding.BinaryUnmarshaler.UnmarshalBinary)
	// Use AppendBinary only if t declares it directly. If the method is
	// promoted from an embedded field, its output may differ from that of t's
	// own MarshalBinary.
	if _, promoted := promotedFrom(t, "AppendBinary"); hasMethod(t, "AppendBinary") && !promoted {
		marshal := format.Marshal
		format.Marshal = func(dst []byte, ptr any) ([]byte, error) {
			if a, ok := ptr.(encoding.BinaryAppender); ok {
				return a.AppendBinary(dst)
			}
			return marshal(dst, ptr)
		}
	}
	return format
}

// methodFormat returns the format that consists of the methods of the interfaces M
// and U, or nil unless a pointer to t implements both.
func methodFormat[M, U any](
	t reflect.Type, name string, marshal func(M) ([]byte, error), unmarshal func(U, []byte) error,
) *Format {
	if ptr := reflect.PointerTo(t); !ptr.Implements(reflect.TypeFor[M]()) || !ptr.Implements(reflect.TypeFor[U]()) {
		return nil
	}
	return &Format{
		Name: name,
		Marshal: func(dst []byte, ptr any) ([]byte, error) {
			m, ok := ptr.(M)
			if !ok {
				// This happens when ptr points to a map key nested in the value,
				// rather than to the whole value of type t.
				return dst, errors.ErrUnsupported
			}
			data, err := marshal(m)
			return append(dst, data...), err
		},
		Unmarshal: func(data []byte, ptr any) error { return unmarshal(ptr.(U), data) },
	}
}

// marshalsBinary reports whether a pointer to t has MarshalBinary and
// UnmarshalBinary methods.
func marshalsBinary(t reflect.Type) bool {
	ptr := reflect.PointerTo(t)
	return ptr.Implements(reflect.TypeFor[encoding.BinaryMarshaler]()) &&
		ptr.Implements(reflect.TypeFor[encoding.BinaryUnmarshaler]())
}

// binaryCodec is for types with MarshalBinary and UnmarshalBinary methods.
type binaryCodec[V any] struct{ format *Format }

func (c binaryCodec[V]) Append(dst []byte, v V) ([]byte, error) { return c.format.Append(dst, &v) }

func (c binaryCodec[V]) Decode(data []byte) (v V, err error) {
	err = c.format.Unmarshal(data, &v)
	return v, err
}

// binaryPointerCodec is for pointers to types with MarshalBinary and
// UnmarshalBinary methods. The first encoded byte is 0 for a nil pointer and 1
// otherwise.
type binaryPointerCodec[V any] struct{ format *Format }

func (c binaryPointerCodec[V]) Append(dst []byte, v V) ([]byte, error) {
	if reflect.ValueOf(v).IsNil() {
		return append(dst, 0), nil
	}
	return c.format.Append(append(dst, 1), v)
}

func (c binaryPointerCodec[V]) Decode(data []byte) (v V, err error) {
	switch {
	case len(data) == 1 && data[0] == 0:
		return v, nil
	case len(data) == 0 || data[0] != 1:
		return v, errors.New("invalid encoding for a pointer value")
	}
	ptr := reflect.New(reflect.TypeFor[V]().Elem()).Interface()
	err = c.format.Unmarshal(data[1:], ptr)
	return ptr.(V), err
}
