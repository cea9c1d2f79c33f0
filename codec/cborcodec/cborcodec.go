// Package cborcodec stores the values of a cache as CBOR (RFC 8949), using
// github.com/fxamacker/cbor. It ignores JSON tags and keeps unexported data, so it
// stores the models of GORM, ent, bun and sqlc as they are. It also supports NaN,
// strings that are not valid UTF-8, and map keys of any type.
//
//	users, err := peercache.New(node, "users", peercache.Options[User]{
//		Codec: cborcodec.Codec[User]{},
//	})
//
// docs/CODECS.md compares the codecs and lists the types that need care.
package cborcodec

import (
	"bytes"
	"encoding/json"
	"errors"
	"math"
	"math/big"
	"reflect"
	"sync"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/peercache/peercache/internal/base/codec"
)

// Codec is a peercache.Codec that encodes values of type V as CBOR. The zero
// Codec is ready to use and is safe for concurrent use.
//
// Every struct field, exported or not, is stored under its Go name, whatever its
// json and cbor tags say. These fields are decoded as zero instead:
//
//   - fields tagged `peercache:"-"`,
//   - locks,
//   - unexported handles, such as functions, channels, contexts, a *sql.DB and the
//     config of an ent entity.
//
// Marshal methods are used only for opaque structs, such as big.Int. An interface
// value may hold a boolean, number, string, time, or the result of decoding JSON.
type Codec[V any] struct{}

// Append appends the CBOR encoding of v to dst. If v cannot be preserved, as when
// it contains a cycle, Append returns an error that names the field.
func (Codec[V]) Append(dst []byte, v V) ([]byte, error) {
	f, layout, err := formatOf[V]()
	if err != nil {
		return dst, err
	}
	e := encoder{format: f}
	item, err := e.encode(layout, reflect.ValueOf(&v).Elem())
	if err != nil {
		return dst, e.path.wrap(layout, err)
	}
	buf := bytes.NewBuffer(dst)
	if err := f.enc.MarshalToBuffer(item, buf); err != nil {
		return dst, err
	}
	if err := f.dec.Wellformed(buf.Bytes()[len(dst):]); err != nil {
		return dst, err // beyond the limits of the decoder
	}
	return buf.Bytes(), nil
}

// Decode returns the value that data encodes. Unknown and missing fields are
// allowed, so a struct can change between two versions of a program, but a struct
// that shares no field with V is an error.
func (Codec[V]) Decode(data []byte) (v V, err error) {
	f, layout, err := formatOf[V]()
	if err != nil {
		return v, err
	}
	var item any
	if err := f.dec.Unmarshal(data, &item); err != nil {
		return v, err
	}
	d := decoder{format: f}
	if err := d.decode(layout, item, reflect.ValueOf(&v).Elem()); err != nil {
		return v, d.path.wrap(layout, err)
	}
	if d.sawFields && !d.knewField {
		return v, errors.New("CBOR map has none of the fields of the target type")
	}
	return v, nil
}

// Check returns an error if V cannot be stored, as when it has an exported field
// of a function type. peercache.New calls it.
func (Codec[V]) Check() error {
	_, _, err := formatOf[V]()
	return err
}

// Fingerprint returns a hash of the names and types of the stored fields of V, at
// any depth, or 0 if Check fails. A cache uses it to recognize values that were
// loaded with another version of V.
func (Codec[V]) Fingerprint() uint32 {
	_, layout, err := formatOf[V]()
	if err != nil {
		return 0
	}
	return layout.Fingerprint()
}

// A format holds the state that all codecs share.
type format struct {
	enc     cbor.UserBufferEncMode
	dec     cbor.DecMode
	dynamic map[string]*codec.Layout // the types that an interface may hold, by name
	layouts sync.Map                 // memoizes codec.NewLayout
}

func formatOf[V any]() (*format, *codec.Layout, error) {
	f, err := sharedFormat()
	if err != nil {
		return nil, nil, err
	}
	t := reflect.TypeFor[V]()
	if layout, ok := f.layouts.Load(t); ok {
		return f, layout.(*codec.Layout), nil
	}
	layout, err := codec.NewLayout(t)
	if err == nil {
		f.layouts.Store(t, layout)
	}
	return f, layout, err
}

var sharedFormat = sync.OnceValues(func() (f *format, err error) {
	f = &format{dynamic: make(map[string]*codec.Layout)}
	for _, v := range []any{
		false, "", 0, int8(0), int16(0), int32(0), int64(0), uint(0), uint8(0), uint16(0), uint32(0), uint64(0),
		float32(0), 0.0, json.Number(""), json.RawMessage{}, time.Time{}, time.Duration(0), big.Int{}, &big.Int{},
		[]byte{}, [16]byte{}, []any{}, []bool{}, []string{}, []int{}, []int64{}, []float64{},
		map[string]any{}, map[string]string{}, map[string]int{}, []map[string]any{},
	} {
		t := reflect.TypeOf(v)
		if f.dynamic[t.String()], err = codec.NewLayout(t); err != nil {
			return nil, err
		}
	}
	if f.enc, err = (cbor.EncOptions{Sort: cbor.SortBytewiseLexical}).UserBufferEncMode(); err != nil {
		return nil, err
	}
	f.dec, err = cbor.DecOptions{
		MaxNestedLevels:  maxDepth,
		MaxArrayElements: math.MaxInt32,
		MaxMapPairs:      math.MaxInt32,
		DefaultMapType:   reflect.TypeFor[map[string]any](),
		UTF8:             cbor.UTF8DecodeInvalid,
	}.DecMode()
	return f, err
})
