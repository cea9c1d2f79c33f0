package codec

import (
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
)

// A Layout says which parts of a type a codec stores if it ignores JSON tags, and
// under which names. Package cborcodec documents the rules. A Layout is immutable.
type Layout struct {
	Type      reflect.Type
	IsTime    bool    // Type is time.Time or is defined as time.Time
	IsBytes   bool    // Type is a slice or array of bytes
	Methods   *Format // non-nil if Type is stored by its own marshal methods
	Key, Elem *Layout // of a map, slice, array or pointer
	Fields    []Field // of any other struct, including the structs that it embeds
}

// A Field is a stored field of a struct.
type Field struct {
	Name   string // unique within the struct
	Path   string // Go selector, such as .Model.ID
	Layout *Layout

	typ      reflect.Type
	index    []int
	optional bool // Path leads through an embedded pointer
}

// In returns the field of the addressable struct v. If the field is behind a nil
// embedded pointer, In either allocates the embedded struct or returns false.
func (f *Field) In(v reflect.Value, allocate bool) (reflect.Value, bool) {
	for _, i := range f.index {
		if v.Kind() == reflect.Pointer {
			if v.IsNil() {
				if !allocate {
					return v, false
				}
				v.Set(reflect.New(v.Type().Elem()))
			}
			v = v.Elem()
		}
		v = fieldOf(v, i)
	}
	return v, true
}

// NewLayout returns the layout of t, or an error that names a part of t that can
// be neither stored nor left out.
func NewLayout(t reflect.Type) (*Layout, error) {
	if isMethodInterface(t) {
		return nil, errInterface
	}
	return layouts{}.of(t, "")
}

// layouts holds the layouts that have been started, because types can be recursive.
type layouts map[reflect.Type]*Layout

func (seen layouts) of(t reflect.Type, path string) (l *Layout, err error) {
	if l = seen[t]; l != nil {
		return l, nil
	}
	l = &Layout{Type: t, IsTime: isTime(t), IsBytes: isBytes(t), Methods: opaqueFormat(t)}
	seen[t] = l
	switch {
	case l.IsTime || l.Methods != nil:
	case isUnstorable(t) || isHandle(t) || indirect(t).Kind() == reflect.Pointer:
		if path == "" {
			return nil, errors.New("it is not plain data")
		}
		return nil, typeError(t, path, "it is not plain data; %s", useTag)
	case t.Kind() == reflect.Pointer:
		l.Elem, err = seen.of(t.Elem(), path)
	case hasElem(t):
		if l.Elem, err = seen.of(t.Elem(), path+"[]"); err == nil && t.Kind() == reflect.Map {
			l.Key, err = seen.of(t.Key(), path+"[]")
		}
	case t.Kind() == reflect.Struct:
		fields := storedFields(t, nil)
		for _, f := range fields {
			if f.Layout, err = seen.of(f.typ, path+f.Path); err != nil {
				return nil, err
			}
			f.Name = uniqueName(f, fields)
			l.Fields = append(l.Fields, f)
		}
	}
	return l, err
}

func isBytes(t reflect.Type) bool {
	return (t.Kind() == reflect.Slice || t.Kind() == reflect.Array) && t.Elem().Kind() == reflect.Uint8
}

// isUnstorable reports whether a value of type t cannot be rebuilt field by
// field. A time.Location or unique.Handle, for example, depends on its address.
func isUnstorable(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Complex64, reflect.Complex128, reflect.UnsafePointer:
		return true
	}
	return hasStandardInternals(t) && !hasField(t, func(f reflect.StructField) bool {
		return f.PkgPath == "math/big" || f.PkgPath == "net/url" || f.PkgPath == "sync/atomic"
	})
}

// storedFields lists the fields of t. It flattens embedded structs, so that their
// type names are not stored. outer lists the structs that embed t.
func storedFields(t reflect.Type, outer []reflect.Type) (fields []Field) {
	outer = append(outer, t)
	for f := range t.Fields() {
		if isIgnored(t, f) || !f.IsExported() && isHandle(f.Type) {
			continue
		}
		var promoted []Field
		if inner := indirect(f.Type); f.Anonymous && inner.Kind() == reflect.Struct && !isHandle(inner) &&
			!hasStandardInternals(inner) && opaqueFormat(inner) == nil && !slices.Contains(outer, inner) {
			promoted = storedFields(inner, outer)
			if f.Type == inner && len(promoted) == 0 {
				continue
			}
		}
		// Only the presence of a field shows that an embedded pointer is not nil.
		isPointer := f.Type.Kind() == reflect.Pointer
		if !slices.ContainsFunc(promoted, func(p Field) bool { return !isPointer || !p.optional }) {
			fields = append(fields, Field{Name: f.Name, Path: "." + f.Name, typ: f.Type, index: f.Index})
			continue
		}
		for _, p := range promoted {
			p.Path, p.index, p.optional = "."+f.Name+p.Path, slices.Concat(f.Index, p.index), p.optional || isPointer
			fields = append(fields, p)
		}
	}
	return fields
}

// uniqueName qualifies the name of a shadowed field by its depth, and the name of
// an ambiguous field by its path.
func uniqueName(f Field, all []Field) string {
	name := f.Name
	for _, other := range all {
		switch {
		case other.Name != f.Name || other.Path == f.Path:
		case len(other.index) == len(f.index):
			return f.Path
		case len(other.index) < len(f.index):
			name = fmt.Sprint(f.Name, ".", len(f.index))
		}
	}
	return name
}

// opaqueFormat returns the marshal methods by which the struct t is stored, or nil
// if it is stored field by field. Marshal methods that were written for HTTP
// responses may omit data. MarshalJSON, and any marshal method of a struct with
// exported fields, is therefore used only if the fields cannot be stored
// directly.
func opaqueFormat(t reflect.Type) *Format {
	if t.Kind() != reflect.Struct || isTime(t) || !hasMarshalMethods(t) || hidesBehindLock(t) {
		return nil
	}
	visible := hasField(t, isVisible)
	needsMethods := hasField(t, func(f reflect.StructField) bool {
		if f.IsExported() || isExcluded(f) {
			return false
		}
		inner := indirect(f.Type)
		if isLock(inner) || isHandle(inner) {
			return !visible
		}
		return isMethodInterface(inner) || isUnstorable(inner) && !isTime(inner) && !hasMarshalMethods(inner)
	})
	if visible && !needsMethods {
		return nil
	}
	format := cmp.Or(
		methodFormat(t, "MarshalBinary",
			encoding.BinaryMarshaler.MarshalBinary, encoding.BinaryUnmarshaler.UnmarshalBinary),
		methodFormat(t, "GobEncode", gobMethods.GobEncode, gobMethods.GobDecode),
		methodFormat(t, "MarshalText", encoding.TextMarshaler.MarshalText, encoding.TextUnmarshaler.UnmarshalText),
		methodFormat(t, "MarshalCBOR", cborMethods.MarshalCBOR, cborMethods.UnmarshalCBOR),
	)
	if format == nil && needsMethods {
		return methodFormat(t, "MarshalJSON", json.Marshaler.MarshalJSON, json.Unmarshaler.UnmarshalJSON)
	}
	return format
}

type gobMethods interface {
	GobEncode() ([]byte, error)
	GobDecode([]byte) error
}

type cborMethods interface {
	MarshalCBOR() ([]byte, error)
	UnmarshalCBOR([]byte) error
}

// Fingerprint returns the hash that the function [Fingerprint] describes.
func (l *Layout) Fingerprint() uint32 {
	for l.Type.Kind() == reflect.Pointer {
		l = l.Elem
	}
	return HashGraph(l, func(l *Layout) (label string, edges []Edge[*Layout]) {
		if l.Methods != nil {
			return fmt.Sprint(l.Methods.Name, HashGraph(l.Type, typeDescriber{goNames: true}.describe)), nil
		}
		if l.Key != nil {
			edges = append(edges, Edge[*Layout]{"key", l.Key})
		}
		if l.Elem != nil {
			edges = append(edges, Edge[*Layout]{"elem", l.Elem})
		}
		for _, f := range l.Fields {
			edges = append(edges, Edge[*Layout]{f.Name, f.Layout})
		}
		return kindLabel(l.Type), edges
	})
}
