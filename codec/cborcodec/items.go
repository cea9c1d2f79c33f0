package cborcodec

// The CBOR library cannot be told to ignore tags and marshal methods, or to read
// unexported fields. This file therefore converts between Go values and items, the
// values that the library decodes into an interface:
//
//	nil of any type           nil
//	struct, map by string     map[string]any
//	other map                 []any of alternating keys and elements
//	slice, array              []any or []byte
//	time, opaque struct       []byte from its marshal method; false for a zero struct
//	pointer                   the target's item; in tagPointer if it is nil or a tagPointer
//	interface                 the value's item; in tagTyped if decoding would lose its type

import (
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/peercache/peercache/internal/base/codec"
)

// Tags from the IANA registry.
const (
	tagTyped   = 27    // a type name and a value
	tagPointer = 22098 // a level of indirection
)

const (
	maxDepth = 10_000 // as in encoding/json

	// maxRepeats limits the items that are encoded again because several pointers
	// lead to them. Their number can be exponential in the size of the value.
	maxRepeats = 1 << 24

	// untrackedDepth is the depth up to which the encoder does not look for cycles,
	// which spares flat values the cost.
	untrackedDepth = 3
)

// A path leads to the part of a value that caused an error, innermost step first.
type path []string

func (p *path) add(step string, err error) error {
	*p = append(*p, step)
	return err
}

func (p path) wrap(root *codec.Layout, err error) error {
	const maxSteps = 32
	slices.Reverse(p)
	return codec.FieldError(root.Type, strings.Join(p[:min(len(p), maxSteps)], ""), err)
}

// An encoder converts one value to an item.
type encoder struct {
	*format
	path           path
	depth          int
	items, repeats int
	seen           map[codec.Reference]encoded
}

// encoded is the result for a pointer, map or slice. It is zero while in progress.
type encoded struct {
	item  any
	items int
}

// encode returns the item for v, which must be addressable.
func (e *encoder) encode(l *codec.Layout, v reflect.Value) (any, error) {
	e.items++
	e.depth++
	defer func() { e.depth-- }()
	isReference := l.Elem != nil && v.Kind() != reflect.Array
	switch {
	case e.depth > maxDepth:
		return nil, fmt.Errorf("nested more than %d levels deep", maxDepth)
	case (isReference || v.Kind() == reflect.Interface) && v.IsNil():
		return nil, nil
	case !isReference || e.depth <= untrackedDepth:
		return e.encodeParts(l, v)
	}
	ref := codec.ReferenceOf(v)
	if earlier, ok := e.seen[ref]; ok {
		if earlier.item == nil {
			return nil, codec.ErrCycle
		}
		e.items += earlier.items
		if e.repeats += earlier.items; e.repeats > maxRepeats {
			return nil, errors.New("too many pointers lead to the same data, which is stored once for each")
		}
		return earlier.item, nil
	}
	if e.seen == nil {
		e.seen = make(map[codec.Reference]encoded)
	}
	e.seen[ref] = encoded{}
	before := e.items
	item, err := e.encodeParts(l, v)
	e.seen[ref] = encoded{item, e.items - before}
	return item, err
}

func (e *encoder) encodeParts(l *codec.Layout, v reflect.Value) (_ any, err error) {
	switch {
	case l.IsTime:
		t := *timeIn(v)
		// MarshalBinary misreads some offsets with seconds, and rejects -00:01.
		if _, offset := t.Zone(); offset%60 != 0 || offset == -60 {
			t = t.UTC()
		}
		return t.MarshalBinary()
	case l.Methods != nil:
		if v.IsZero() {
			return false, nil // many types cannot decode the encoding of their zero value
		}
		return l.Methods.Append([]byte{}, v.Addr().Interface())
	case l.IsBytes:
		return v.Bytes(), nil
	case v.CanInt():
		return v.Int(), nil
	case v.CanUint():
		return v.Uint(), nil
	case v.CanFloat():
		return v.Float(), nil
	}
	switch v.Kind() {
	case reflect.Bool:
		return v.Bool(), nil
	case reflect.String:
		return v.String(), nil
	case reflect.Pointer:
		item, err := e.encode(l.Elem, v.Elem())
		if tag, _ := item.(cbor.Tag); item == nil || tag.Number == tagPointer {
			item = cbor.Tag{Number: tagPointer, Content: item}
		}
		return item, err
	case reflect.Interface:
		return e.encodeDynamic(v.Elem())
	case reflect.Map:
		return e.encodeMap(l, v)
	case reflect.Struct:
		fields := make(map[string]any, len(l.Fields))
		for _, f := range l.Fields {
			if field, ok := f.In(v, false); ok {
				if fields[f.Name], err = e.encode(f.Layout, field); err != nil {
					return nil, e.path.add(f.Path, err)
				}
			}
		}
		return fields, nil
	}
	list := make([]any, v.Len())
	for i := range list {
		if list[i], err = e.encode(l.Elem, v.Index(i)); err != nil {
			return nil, e.path.add(codec.IndexStep(i), err)
		}
	}
	return list, nil
}

// encodeDynamic returns the item for a value that an interface holds.
func (e *encoder) encodeDynamic(v reflect.Value) (any, error) {
	name := v.Type().String()
	l := e.dynamic[name]
	if l == nil || l.Type != v.Type() {
		return nil, fmt.Errorf("an interface that holds %s cannot be decoded; "+
			"use a concrete type, or tag the field `peercache:\"-\"`", name)
	}
	item, err := e.encode(l, codec.Addressable(v))
	if reflect.TypeOf(item) != l.Type || v.CanUint() {
		item = cbor.Tag{Number: tagTyped, Content: []any{name, item}}
	}
	return item, err
}

func (e *encoder) encodeMap(l *codec.Layout, v reflect.Value) (any, error) {
	pairs := make([]any, 0, 2*v.Len())
	for it := v.MapRange(); it.Next(); {
		key, err := e.encode(l.Key, codec.Addressable(it.Key()))
		if err != nil {
			return nil, err
		}
		elem, err := e.encode(l.Elem, codec.Addressable(it.Value()))
		if err != nil {
			return nil, e.path.add(codec.KeyStep, err)
		}
		pairs = append(pairs, key, elem)
	}
	switch l.Key.Type.Kind() {
	case reflect.String:
		byName := make(map[string]any, v.Len())
		for pair := range slices.Chunk(pairs, 2) {
			byName[pair[0].(string)] = pair[1]
		}
		return byName, nil
	case reflect.Struct, reflect.Array, reflect.Interface:
		// Such keys may differ only in parts that are not stored.
		d, keys := decoder{format: e.format}, make(map[any]bool, v.Len())
		for pair := range slices.Chunk(pairs, 2) {
			key := reflect.New(l.Key.Type).Elem()
			if err := d.decode(l.Key, pair[0], key); err != nil {
				return nil, err
			}
			keys[key.Interface()] = true
		}
		if len(keys) != v.Len() {
			return nil, fmt.Errorf("%d map keys are decoded as %d", v.Len(), len(keys))
		}
	}
	return pairs, nil
}

// timeIn returns the address of v, whose type is defined as time.Time.
func timeIn(v reflect.Value) *time.Time { return (*time.Time)(v.Addr().UnsafePointer()) }

// A decoder converts one item to a value.
type decoder struct {
	*format
	path      path
	sawFields bool // the item has a struct with fields
	knewField bool // the value has one of these fields
}

// decode sets v, which must be addressable and zero, to the value of item.
func (d *decoder) decode(l *codec.Layout, item any, v reflect.Value) error {
	kind := v.Kind()
	switch {
	case item == nil, l.Methods != nil && item == false:
		return nil
	case kind == reflect.Interface:
		return d.decodeDynamic(item, v)
	case kind == reflect.Pointer:
		if tag, _ := item.(cbor.Tag); tag.Number == tagPointer {
			item = tag.Content
		}
		v.Set(reflect.New(l.Elem.Type))
		return d.decode(l.Elem, item, v.Elem())
	}
	switch item := item.(type) {
	case []byte:
		switch {
		case l.IsTime:
			return timeIn(v).UnmarshalBinary(item)
		case l.Methods != nil:
			return l.Methods.Unmarshal(item, v.Addr().Interface())
		case l.IsBytes && kind == reflect.Slice:
			v.SetBytes(item)
			return nil
		case l.IsBytes && v.Len() == len(item):
			copy(v.Bytes(), item)
			return nil
		}
	case []any:
		switch {
		case kind == reflect.Slice, kind == reflect.Array && v.Len() == len(item):
			return d.decodeList(l, item, v)
		case kind == reflect.Map && len(item)%2 == 0:
			return d.decodeMap(l, item, v)
		}
	case map[string]any:
		switch {
		case kind == reflect.Struct && !l.IsTime && l.Methods == nil:
			return d.decodeStruct(l, item, v)
		case kind == reflect.Map:
			pairs := make([]any, 0, 2*len(item))
			for key, elem := range item {
				pairs = append(pairs, key, elem)
			}
			return d.decodeMap(l, pairs, v)
		}
	}
	return decodeScalar(reflect.ValueOf(item), v)
}

func decodeScalar(item, v reflect.Value) error {
	switch {
	case item.Kind() == reflect.String && v.Kind() == reflect.String:
		v.SetString(item.String())
	case item.Kind() == reflect.Bool && v.Kind() == reflect.Bool:
		v.SetBool(item.Bool())
	case item.CanUint() && v.CanUint() && !v.OverflowUint(item.Uint()):
		v.SetUint(item.Uint())
	case item.CanUint() && v.CanInt() && item.Uint() <= math.MaxInt64 && !v.OverflowInt(int64(item.Uint())):
		v.SetInt(int64(item.Uint()))
	case item.CanInt() && v.CanInt() && !v.OverflowInt(item.Int()):
		v.SetInt(item.Int())
	case item.CanFloat() && v.CanFloat() && !v.OverflowFloat(item.Float()):
		v.SetFloat(item.Float())
	case (item.CanInt() || item.CanUint()) && v.CanFloat():
		v.Set(item.Convert(v.Type()))
	default:
		return fmt.Errorf("cannot decode this %v as %v", item.Type(), v.Type())
	}
	return nil
}

func (d *decoder) decodeDynamic(item any, v reflect.Value) error {
	name := reflect.TypeOf(item).String()
	switch x := item.(type) {
	case uint64: // CBOR has one type for all integers that are not negative
		name = "int64"
	case cbor.Tag:
		if pair, _ := x.Content.([]any); x.Number == tagTyped && len(pair) == 2 {
			name, _ = pair[0].(string)
			item = pair[1]
		}
	}
	l := d.dynamic[name]
	if l == nil || !l.Type.AssignableTo(v.Type()) {
		return fmt.Errorf("cannot decode this %.64s as %v", name, v.Type())
	}
	held := reflect.New(l.Type).Elem()
	err := d.decode(l, item, held)
	v.Set(held)
	return err
}

func (d *decoder) decodeList(l *codec.Layout, list []any, v reflect.Value) error {
	if v.Kind() == reflect.Slice {
		v.Set(reflect.MakeSlice(l.Type, len(list), len(list)))
	}
	for i, item := range list {
		if err := d.decode(l.Elem, item, v.Index(i)); err != nil {
			return d.path.add(codec.IndexStep(i), err)
		}
	}
	return nil
}

func (d *decoder) decodeMap(l *codec.Layout, pairs []any, v reflect.Value) error {
	v.Set(reflect.MakeMapWithSize(l.Type, len(pairs)/2))
	key, elem := reflect.New(l.Key.Type).Elem(), reflect.New(l.Elem.Type).Elem()
	for pair := range slices.Chunk(pairs, 2) {
		key.SetZero()
		elem.SetZero()
		if err := d.decode(l.Key, pair[0], key); err != nil {
			return err
		}
		if !key.Comparable() {
			return errors.New("map key is not comparable")
		}
		if err := d.decode(l.Elem, pair[1], elem); err != nil {
			return d.path.add(codec.KeyStep, err)
		}
		v.SetMapIndex(key, elem)
	}
	return nil
}

func (d *decoder) decodeStruct(l *codec.Layout, fields map[string]any, v reflect.Value) error {
	d.sawFields = d.sawFields || len(fields) > 0
	for _, f := range l.Fields {
		if item, ok := fields[f.Name]; ok {
			d.knewField = true
			field, _ := f.In(v, true)
			if err := d.decode(f.Layout, item, field); err != nil {
				return d.path.add(f.Path, err)
			}
		}
	}
	return nil
}
