package codec

import (
	"fmt"
	"iter"
	"reflect"
	"slices"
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
	// TagKeys are the struct tag keys that the library reads, in order of
	// precedence. A field tagged "-" is not expected to survive.
	TagKeys []string
	// MaxDepth limits the nesting of values that are passed to Marshal. It is 0
	// if the library enforces a limit itself.
	MaxDepth int

	types sync.Map // reflect.Type to *typeInfo
}

// Append appends the encoding of the value that ptr points to. If the result
// would not decode to the same value, Append returns dst and an error that
// names the field at fault. It does not modify the value.
//
// Some formats cannot preserve a time whose zone offset is not a whole number
// of minutes. Such a time is stored as the same instant in UTC.
func (f *Format) Append(dst []byte, ptr any) ([]byte, error) {
	v := reflect.ValueOf(ptr).Elem()
	if f.MaxDepth > 0 && f.deeperThan(v, f.MaxDepth) {
		return dst, fmt.Errorf("cannot be encoded as %s: nested more than %d levels deep", f.Name, f.MaxDepth)
	}
	out, err := f.Marshal(dst, ptr)
	if err != nil {
		return dst, f.locate(v, fmt.Errorf("cannot be encoded as %s: %w", f.Name, err), f.tryEncode)
	}
	decoded := reflect.New(v.Type())
	if err = f.Unmarshal(out[len(dst):], decoded.Interface()); err != nil {
		err = f.locate(v, fmt.Errorf("its %s encoding cannot be decoded: %w", f.Name, err), f.tryDecode)
	} else if d := f.compare(v, decoded.Elem()); d != nil {
		err = fieldError(v.Type(), d.path, fmt.Errorf("%s would change the value: %s", f.Name, d.reason))
	}
	if err == nil {
		return out, nil
	}
	if inUTC, changed := (&utcConverter{format: f}).convert(v); changed {
		return f.Append(dst, inUTC.Addr().Interface())
	}
	return dst, err
}

// deeperThan reports whether v is nested more than depth levels deep. Following
// a pointer counts as a level.
func (f *Format) deeperThan(v reflect.Value, depth int) bool {
	if !f.info(v.Type()).unbounded {
		return false
	}
	for _, part := range f.parts(v) {
		if depth == 0 || f.deeperThan(part, depth-1) {
			return true
		}
	}
	return false
}

// hasUnboundedDepth reports whether values of type t can be nested to any depth
// before they reach a type that encodes itself. outer lists the enclosing types.
func hasUnboundedDepth(t reflect.Type, outer []reflect.Type) bool {
	if t.Kind() == reflect.Interface || slices.Contains(outer, t) {
		return true
	}
	if hasMethod(t, "MarshalBinary", "MarshalCBOR", "MarshalText") {
		return false
	}
	outer = append(outer, t)
	switch t.Kind() {
	case reflect.Map:
		return hasUnboundedDepth(t.Key(), outer) || hasUnboundedDepth(t.Elem(), outer)
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return hasUnboundedDepth(t.Elem(), outer)
	case reflect.Struct:
		for field := range t.Fields() {
			if (field.IsExported() || field.Anonymous) && hasUnboundedDepth(field.Type, outer) {
				return true
			}
		}
	}
	return false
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
	return fieldError(root, path, err)
}

// A step leads from a value to one of its parts. The zero step follows a
// pointer or an interface.
type step struct {
	field string        // struct field name
	key   reflect.Value // map key
	index int           // slice or array index plus one
}

func (s step) String() string {
	switch {
	case s.field != "":
		return "." + s.field
	case s.key.IsValid():
		return keyStep(s.key)
	case s.index > 0:
		return indexStep(s.index - 1)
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
				yield(step{}, addressable(v.Elem()))
			}
		case reflect.Slice, reflect.Array:
			for i := range v.Len() {
				if !yield(step{index: i + 1}, v.Index(i)) {
					return
				}
			}
		case reflect.Map:
			for key, elem := range v.Seq2() {
				if !yield(step{key: key}, addressable(key)) || !yield(step{key: key}, addressable(elem)) {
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

// fieldError prefixes err with the path to a part of a value of type root.
func fieldError(root reflect.Type, path string, err error) error {
	if path == "" {
		return err
	}
	return fmt.Errorf("%s: %w", strings.TrimPrefix(indirect(root).Name()+path, "."), err)
}

func indexStep(i int) string { return "[" + strconv.Itoa(i) + "]" }

func keyStep(key reflect.Value) string {
	if key.Kind() == reflect.String {
		return "[" + strconv.Quote(ClipKey(key.String())) + "]"
	}
	return "[" + ClipKey(fmt.Sprint(key)) + "]"
}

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

// addressable returns v if it is addressable and a shallow copy otherwise.
func addressable(v reflect.Value) reflect.Value {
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

// A reference identifies the data behind a pointer, map or slice.
type reference struct {
	typ    reflect.Type
	data   unsafe.Pointer
	length int
}

func referenceOf(v reflect.Value) reference {
	ref := reference{typ: v.Type(), data: v.UnsafePointer()}
	if v.Kind() == reflect.Slice {
		ref.length = v.Len()
	}
	return ref
}

// A utcConverter converts times to UTC if their zone offset is not a whole
// number of minutes. It copies only the parts of a value that contain such a
// time, and shares the other parts with the original.
type utcConverter struct {
	format *Format
	open   map[reference]bool // references that convert is currently visiting
	cyclic bool               // a cycle was found, so no copy can be complete
}

// convert returns the converted copy of the addressable value v, or false if
// there is nothing to convert.
func (c *utcConverter) convert(v reflect.Value) (converted reflect.Value, changed bool) {
	if k := v.Kind(); k == reflect.Pointer || k == reflect.Map || k == reflect.Slice {
		ref := referenceOf(v)
		if c.cyclic = c.cyclic || c.open[ref]; c.cyclic || v.IsNil() {
			return v, false
		}
		if c.open == nil {
			c.open = make(map[reference]bool)
		}
		c.open[ref] = true
		defer delete(c.open, ref)
	}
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
			if elem, ok := c.convert(addressable(v.Elem())); ok {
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
			key, keyChanged := c.convert(addressable(it.Key()))
			elem, elemChanged := c.convert(addressable(it.Value()))
			if keyChanged || elemChanged {
				target().SetMapIndex(it.Key(), reflect.Value{})
				target().SetMapIndex(key, elem)
			}
		}
		// Give up if the conversion made two map keys equal.
		changed = changed && converted.Len() == v.Len()
	case reflect.Struct:
		info := c.format.info(v.Type())
		if info.hasLock {
			break
		}
		if info.isTime && hasOffsetSeconds(timeOf(v)) {
			*(*time.Time)(target().Addr().UnsafePointer()) = timeOf(v).UTC()
		}
		for _, field := range info.fields {
			if part, ok := c.convert(fieldOf(v, field.index)); ok {
				fieldOf(target(), field.index).Set(part)
			}
		}
	}
	if !changed || c.cyclic {
		return v, false
	}
	return converted, true
}

// cloneTopLevel returns an addressable copy of v whose elements or fields can
// be replaced without affecting v.
func cloneTopLevel(v reflect.Value) reflect.Value {
	c := shallowCopy(v)
	switch v.Kind() {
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
