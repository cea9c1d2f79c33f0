package codec

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"strings"
	"sync"
)

// jsonCodec is the default codec for types that pass checkJSONType.
//
// [Format.Append] verifies that JSON preserves a value by decoding the output
// again, which is expensive. jsonCodec has a fast path that skips this
// verification for plain data (see plainCheck). All other values go through
// Format.Append.
type jsonCodec[V any] struct {
	format   *Format
	isPlain  plainCheck // nil if every value of V is plain
	isObject bool       // V is a struct without marshal methods, or points to one
}

func newJSONCodec[V any]() jsonCodec[V] {
	t := reflect.TypeFor[V]()
	target := indirect(t)
	return jsonCodec[V]{
		format: &Format{
			Name:        "JSON",
			Marshal:     appendJSON,
			Unmarshal:   unmarshalJSON,
			patchesJSON: true,
		},
		isPlain:  plainChecks{}.of(t),
		isObject: target.Kind() == reflect.Struct && !hasJSONMethods(target),
	}
}

// Append implements [Codec].
func (c jsonCodec[V]) Append(dst []byte, v V) ([]byte, error) {
	if c.isPlain == nil || c.isPlain(reflect.ValueOf(&v).Elem(), 0) {
		out, err := appendJSON(dst, &v)
		if err == nil && !hasReplacementChar(out[len(dst):]) {
			return out, nil
		}
	}
	return c.format.Append(dst, &v)
}

// hasReplacementChar reports whether JSON text contains U+FFFD, either
// literally or as an escape sequence. encoding/json documents that it replaces
// invalid UTF-8 with that character, but not which spelling it uses. Searching
// the output is much cheaper than validating every string of a value.
func hasReplacementChar(text []byte) bool {
	if bytes.Contains(text, []byte("\uFFFD")) {
		return true
	}
	for {
		_, rest, found := bytes.Cut(text, []byte(`\u`))
		if !found || len(rest) < 4 {
			return false
		}
		if bytes.EqualFold(rest[:4], []byte("fffd")) {
			return true
		}
		text = rest
	}
}

// Decode implements [Codec]. Unknown and missing fields are allowed, because a
// type may change between two versions of a program. An object that shares no
// field with V is an error, although encoding/json decodes it as the zero V.
func (c jsonCodec[V]) Decode(data []byte) (v V, err error) {
	if err = unmarshalJSON(data, &v); err != nil || !c.isObject {
		return v, err
	}
	decoded := reflect.ValueOf(&v).Elem()
	for decoded.Kind() == reflect.Pointer && !decoded.IsNil() {
		decoded = decoded.Elem()
	}
	if !decoded.IsZero() {
		return v, nil
	}
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(data, &fields); err != nil || len(fields) == 0 {
		return v, err
	}
	for name := range fields {
		if hasJSONField[V](name) {
			return v, nil
		}
	}
	return v, errors.New("JSON object has none of the fields of the target type")
}

// hasJSONField reports whether encoding/json maps name to a field of the struct
// V.
func hasJSONField[V any](name string) bool {
	object, _ := json.Marshal(map[string]any{name: nil}) // cannot fail
	if json.Unmarshal(object, new(V)) != nil {
		return true // the field exists and rejects null
	}
	d := json.NewDecoder(bytes.NewReader(object))
	d.DisallowUnknownFields()
	return d.Decode(new(V)) == nil
}

// A jsonAppender is a json.Encoder that appends to a slice.
type jsonAppender struct {
	encoder *json.Encoder
	out     []byte
}

func (a *jsonAppender) Write(p []byte) (int, error) {
	a.out = append(a.out, p...)
	return len(p), nil
}

var jsonAppenders = sync.Pool{New: func() any {
	a := new(jsonAppender)
	a.encoder = json.NewEncoder(a)
	a.encoder.SetEscapeHTML(false)
	return a
}}

// appendJSON appends the JSON encoding of v to dst.
func appendJSON(dst []byte, v any) ([]byte, error) {
	a := jsonAppenders.Get().(*jsonAppender)
	a.out = dst
	if err := a.encoder.Encode(v); err != nil {
		return dst, err // the encoder is not reused after an error
	}
	out := a.out[:len(a.out)-1] // without the newline that Encode adds
	a.out = nil
	jsonAppenders.Put(a)
	return out, nil
}

// unmarshalJSON is like json.Unmarshal, but its type errors quote no number or map key.
func unmarshalJSON(data []byte, ptr any) error {
	err := json.Unmarshal(data, ptr)
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		if strings.HasPrefix(e.Value, "number ") {
			e.Value = "number"
		}
		// Since Go 1.27, the path of the field includes map keys.
		hasKeys := func(t reflect.Type) bool { return t.Kind() == reflect.Map || t.Kind() == reflect.Interface }
		if reaches(reflect.TypeOf(ptr), hasKeys) {
			e.Struct, e.Field = "", ""
		}
	}
	return err
}
