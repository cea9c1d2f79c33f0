package codec

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"time"
	"unsafe"
)

// A Format is a serialization library whose output is verified by a round trip:
// the value is encoded, decoded again and compared with the original. This does
// not depend on knowing how the library or a type's own marshal methods behave.
//
// A Format is safe for concurrent use and must not be copied after first use.
type Format struct {
	// Name is the name of the format in error messages.
	Name string
	// Marshal appends the encoding of the value that ptr points to.
	Marshal func(dst []byte, ptr any) ([]byte, error)
	// Unmarshal decodes data into the zero value that ptr points to.
	Unmarshal func(data []byte, ptr any) error

	patchesJSON bool     // Marshal is appendJSON, whose output may need a jsonPatch
	types       sync.Map // reflect.Type to *typeInfo
}

// Append appends the encoding of the value that ptr points to. If the result
// would not decode to the same value, Append returns dst and an error that
// names the field at fault. Fields tagged `peercache:"-"` are encoded as if they
// were zero. Append does not modify the value.
//
// Some formats cannot preserve a time whose zone offset is not a whole number
// of minutes. Such a time is stored as the same instant in UTC.
func (f *Format) Append(dst []byte, ptr any) ([]byte, error) {
	v := reflect.ValueOf(ptr).Elem()
	r := rewriter{format: f}
	if v, _ = r.convert(v); r.err != nil {
		return dst, r.err
	}
	out, err := f.Marshal(dst, v.Addr().Interface())
	if err != nil {
		return dst, f.locate(v, fmt.Errorf("cannot be encoded as %s: %w", f.Name, err), f.tryEncode)
	}
	decoded := reflect.New(v.Type())
	if err = f.Unmarshal(out[len(dst):], decoded.Interface()); err == nil {
		if patch := f.patchFor(v, decoded.Elem()); patch != nil {
			text := patch.apply(nil, json.NewDecoder(bytes.NewReader(out[len(dst):])))
			out, decoded = append(out[:len(dst)], text...), reflect.New(v.Type())
			err = f.Unmarshal(text, decoded.Interface())
		}
	}
	if err != nil {
		err = f.locate(v, fmt.Errorf("its %s encoding cannot be decoded: %w", f.Name, err), f.tryDecode)
	} else if d := f.compare(v, decoded.Elem()); d != nil {
		err = FieldError(v.Type(), d.path, fmt.Errorf("%s would change the value: %s", f.Name, d.reason))
	}
	if err == nil {
		return out, nil
	}
	r = rewriter{format: f, toUTC: true}
	if inUTC, changed := r.convert(v); changed && r.err == nil {
		return f.Append(dst, inUTC.Addr().Interface())
	}
	return dst, err
}

func (f *Format) tryEncode(v reflect.Value) bool {
	_, err := f.Marshal(nil, v.Addr().Interface())
	return err == nil
}

func (f *Format) tryDecode(v reflect.Value) bool {
	data, err := f.Marshal(nil, v.Addr().Interface())
	return err != nil || f.Unmarshal(data, reflect.New(v.Type()).Interface()) == nil
}

// maxLocateDepth limits how deep locate descends, so that it terminates on
// cyclic values.
const maxLocateDepth = 32

// locate adds a field path to err, because errors from serialization libraries
// rarely name the field. It finds the field by repeatedly descending into the
// first part of v for which the try function returns false.
func (f *Format) locate(v reflect.Value, err error, try func(reflect.Value) bool) error {
	root, path := v.Type(), ""
descend:
	for range maxLocateDepth {
		if f.info(indirect(v.Type())).marshals {
			break
		}
		for step, part := range f.parts(v) {
			if !try(part) {
				v, path = part, path+step.String()
				continue descend
			}
		}
		break
	}
	return FieldError(root, path, err)
}

// A step leads from a value to one of its parts. The zero step follows a
// pointer or an interface.
type step struct {
	field string // struct field name
	inMap bool   // whether the part is a map key or element
	index int    // slice or array index plus one
}

func (s step) String() string {
	switch {
	case s.field != "":
		return "." + s.field
	case s.inMap:
		return KeyStep
	case s.index > 0:
		return IndexStep(s.index - 1)
	}
	return ""
}

// parts iterates over the direct children of v, such as its fields or elements,
// that are visible to a serialization library.
func (f *Format) parts(v reflect.Value) iter.Seq2[step, reflect.Value] {
	return func(yield func(step, reflect.Value) bool) {
		switch v.Kind() {
		case reflect.Pointer, reflect.Interface:
			if !v.IsNil() {
				yield(step{}, Addressable(v.Elem()))
			}
		case reflect.Slice, reflect.Array:
			for i := range v.Len() {
				if !yield(step{index: i + 1}, v.Index(i)) {
					return
				}
			}
		case reflect.Map:
			for key, elem := range v.Seq2() {
				if !yield(step{inMap: true}, Addressable(key)) || !yield(step{inMap: true}, Addressable(elem)) {
					return
				}
			}
		case reflect.Struct:
			for _, field := range f.info(v.Type()).fields {
				if field.exported && !yield(step{field: field.name}, fieldOf(v, field.index)) {
					return
				}
			}
		}
	}
}

// FieldError prefixes err with the path to a part of a value of type root.
func FieldError(root reflect.Type, path string, err error) error {
	if path == "" {
		return err
	}
	return fmt.Errorf("%s: %w", strings.TrimPrefix(indirect(root).Name()+path, "."), err)
}

// IndexStep formats an index as a part of a path.
func IndexStep(i int) string { return "[" + strconv.Itoa(i) + "]" }

// KeyStep stands for a map entry in a path. It omits the map key, which may be a secret.
const KeyStep = "[...]"

// fieldOf returns a field of the addressable struct v, without the restrictions
// that package reflect puts on unexported fields. Types with marshal methods
// keep their state in such fields.
func fieldOf(v reflect.Value, index int) reflect.Value {
	field := v.Field(index)
	if field.CanInterface() {
		return field
	}
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}

// Addressable returns v if it is addressable and a shallow copy otherwise.
func Addressable(v reflect.Value) reflect.Value {
	if v.CanAddr() {
		return v
	}
	return shallowCopy(v)
}

func shallowCopy(v reflect.Value) reflect.Value {
	c := reflect.New(v.Type()).Elem()
	c.Set(v)
	return c
}

// A Reference identifies the data behind a pointer, map or slice.
type Reference struct {
	typ    reflect.Type
	data   unsafe.Pointer
	length int
}

// ReferenceOf returns the Reference of a pointer, map or slice.
func ReferenceOf(v reflect.Value) Reference {
	ref := Reference{typ: v.Type(), data: v.UnsafePointer()}
	if v.Kind() == reflect.Slice {
		ref.length = v.Len()
	}
	return ref
}

// ErrCycle is the error for a value that contains itself.
var ErrCycle = errors.New("the value contains a cycle; clear the back reference, or " + useTag)

// A rewriter prepares a value for encoding by zeroing its excluded fields. It copies
// only the parts of the value that change, and shares the unchanged parts with
// the original.
type rewriter struct {
	format *Format
	toUTC  bool // also convert times whose zone offset has seconds to UTC
	seen   map[Reference]*rewrite
	err    error // why the copy is unusable
}

// A rewrite is the result of convert for a pointer, map or slice.
type rewrite struct {
	value     reflect.Value
	changed   bool
	revisited bool
}

// convert returns the converted copy of the addressable value v, or v and false if
// there is nothing to convert.
func (c *rewriter) convert(v reflect.Value) (reflect.Value, bool) {
	info := c.format.info(v.Type())
	if !c.toUTC && !info.excludes && !info.dynamic {
		return v, false
	}
	if k := v.Kind(); k != reflect.Pointer && k != reflect.Map && k != reflect.Slice {
		return c.convertParts(v, info)
	} else if v.IsNil() {
		return v, false
	}
	ref := ReferenceOf(v)
	if r := c.seen[ref]; r != nil {
		r.revisited = true
		return r.value, r.changed
	}
	if c.seen == nil {
		c.seen = make(map[Reference]*rewrite)
	}
	r := &rewrite{value: v}
	c.seen[ref] = r
	r.value, r.changed = c.convertParts(v, info)
	if r.changed && r.revisited {
		c.err = ErrCycle // the copy still refers to the original
	}
	return r.value, r.changed
}

func (c *rewriter) convertParts(v reflect.Value, info *typeInfo) (converted reflect.Value, changed bool) {
	// target returns the copy of v, creating it on the first change.
	target := func() reflect.Value {
		if !changed {
			converted, changed = cloneTopLevel(v), true
		}
		return converted
	}
	switch v.Kind() {
	case reflect.Pointer:
		if elem, ok := c.convert(v.Elem()); ok {
			target().Set(elem.Addr())
		}
	case reflect.Interface:
		if !v.IsNil() {
			if elem, ok := c.convert(Addressable(v.Elem())); ok {
				target().Set(elem)
			}
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			if elem, ok := c.convert(v.Index(i)); ok {
				target().Index(i).Set(elem)
			}
		}
	case reflect.Map:
		for it := v.MapRange(); it.Next(); {
			key, keyChanged := c.convert(Addressable(it.Key()))
			elem, elemChanged := c.convert(Addressable(it.Value()))
			if keyChanged || elemChanged {
				target().SetMapIndex(it.Key(), reflect.Value{})
				target().SetMapIndex(key, elem)
			}
		}
		if changed && converted.Len() != v.Len() {
			c.err = errors.New("two map keys differ only in parts that are not stored")
		}
	case reflect.Struct:
		for _, i := range info.excluded {
			if !v.Field(i).IsZero() {
				fieldOf(target(), i).SetZero()
			}
		}
		if c.toUTC && info.isTime && hasOffsetSeconds(timeOf(v)) {
			*(*time.Time)(target().Addr().UnsafePointer()) = timeOf(v).UTC()
		}
		for _, field := range info.fields {
			part := fieldOf(v, field.index)
			if info.hasLock && !field.exported && !c.format.info(part.Type()).excludes {
				continue // only the methods of v can read the field safely
			}
			if part, ok := c.convert(part); ok {
				fieldOf(target(), field.index).Set(part)
			}
		}
	}
	if !changed {
		return v, false
	}
	return converted, true
}

// cloneTopLevel returns an addressable copy of v whose elements or fields can
// be replaced without affecting v.
func cloneTopLevel(v reflect.Value) reflect.Value {
	c := shallowCopy(v)
	switch v.Kind() {
	case reflect.Struct:
		// Nothing would ever unlock the copy of a locked mutex.
		for i := range c.NumField() {
			if field := fieldOf(c, i); field.Kind() == reflect.Struct && isLock(field.Type()) {
				field.SetZero()
			}
		}
	case reflect.Slice:
		c.Set(reflect.AppendSlice(reflect.Zero(v.Type()), v))
	case reflect.Map:
		c.Set(reflect.MakeMapWithSize(v.Type(), v.Len()))
		for it := v.MapRange(); it.Next(); {
			c.SetMapIndex(it.Key(), it.Value())
		}
	}
	return c
}
