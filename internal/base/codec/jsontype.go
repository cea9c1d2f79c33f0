package codec

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
)

// Hints for errors about types and values that JSON cannot preserve.
const (
	useCBOR  = "set `Codec: cborcodec.Codec[T]{}`"
	useTag   = "tag the field `peercache:\"-\"` if it need not be stored"
	useProto = "use the Codec of package codec/protocodec"
)

// checkJSONType returns an error if JSON would lose a part of nearly every
// value of type t. It exists so that a program learns of an unsuitable type
// when it creates the cache. It need not find every problem, because each value
// is checked again when it is encoded.
func checkJSONType(t reflect.Type) error {
	return jsonTypeChecker{}.check(t, "")
}

// A jsonTypeChecker is the set of types that have been checked.
type jsonTypeChecker map[reflect.Type]bool

// check checks the type t. path is the location of t within the cache's value
// type.
func (seen jsonTypeChecker) check(t reflect.Type, path string) error {
	if seen[t] {
		return nil
	}
	seen[t] = true

	if marshal := jsonMarshalMethod(t); marshal != "" {
		if !hasMethod(t, "UnmarshalJSON") && (marshal == "MarshalJSON" || !hasMethod(t, "UnmarshalText")) {
			return typeError(t, path, "it has %s but no method to unmarshal the result; %s", marshal, useCBOR)
		}
		if err := checkMarshal(t, marshal); err != nil {
			return typeError(t, path, "%v", err)
		}
		return nil
	}
	if hasMethod(t, "ProtoReflect") {
		if path == "" {
			return typeError(t, path, "it is a protobuf message; %s", useProto)
		}
		return typeError(t, path, "it is a protobuf message; make a message the type of the cache and %s", useProto)
	}

	switch t.Kind() {
	case reflect.Chan, reflect.Func, reflect.Complex64, reflect.Complex128, reflect.UnsafePointer:
		return typeError(t, path, "JSON cannot encode this type")
	case reflect.Interface:
		if t.NumMethod() > 0 {
			return typeError(t, path, "JSON cannot decode into an interface with methods")
		}
	case reflect.Pointer:
		return seen.check(t.Elem(), path)
	case reflect.Slice, reflect.Array:
		return seen.check(t.Elem(), path+"[]")
	case reflect.Map:
		if !isJSONKey(t.Key()) {
			return typeError(t, path, "JSON does not support map keys of type %v; %s", t.Key(), useCBOR)
		}
		if marshal := jsonMarshalMethod(t.Elem()); marshal != "" {
			if _, byValue := method(t.Elem(), marshal); !byValue {
				return typeError(t.Elem(), path+"[]",
					"its %s needs a pointer; make the map's values pointers", marshal)
			}
		}
		return seen.check(t.Elem(), path+"[]")
	case reflect.Struct:
		return seen.checkStruct(t, path)
	}
	return nil
}

func (seen jsonTypeChecker) checkStruct(t reflect.Type, path string) error {
	fields := jsonFields{names: make(map[string]string), embedding: make(map[reflect.Type]bool)}
	switch err := fields.add(t, ""); {
	case err != nil:
		return typeError(t, path, "%v", err)
	case fields.lost != "":
		return typeError(t, path, "JSON would lose its %s; %s, or %s", fields.lost, useCBOR, useTag)
	case len(fields.encoded) == 0 && t.NumField() > 0 && !hasField(t, isExcluded):
		return typeError(t, path, "it has no field that JSON encodes")
	}
	for _, f := range fields.encoded {
		if err := seen.check(f.Type, path+"."+f.Name); err != nil {
			return err
		}
	}
	return nil
}

// jsonFields collects the fields of a struct and of the structs that it embeds.
type jsonFields struct {
	encoded   []reflect.StructField
	lost      string                // describes the first field with data that JSON omits
	names     map[string]string     // Go name by JSON name
	embedding map[reflect.Type]bool // structs that add is currently visiting
}

func (fs *jsonFields) add(t reflect.Type, prefix string) error {
	if fs.embedding[t] {
		return fmt.Errorf("%v embeds itself, and JSON encodes only the outermost fields", t)
	}
	fs.embedding[t] = true
	defer delete(fs.embedding, t)

	for f := range t.Fields() {
		tag := f.Tag.Get("json")
		name, _, _ := strings.Cut(tag, ",")
		embedsStruct := f.Anonymous && indirect(f.Type).Kind() == reflect.Struct
		switch {
		case tag == "-" && (isIgnored(t, f) || f.Name == "XXX_unrecognized"):
			// Old protobuf messages have the latter field, which is nearly always empty.
		case isExcluded(f):
			if f.IsExported() && !hasJSONZero(f.Type) {
				return fmt.Errorf("JSON cannot store a zero %v; tag the field %s `json:\"-\"` as well, or %s",
					f.Type, prefix+f.Name, useCBOR)
			}
		case tag == "-" && f.IsExported() && isHandle(f.Type):
			return fmt.Errorf("its field %s is not plain data; %s", prefix+f.Name, useTag)
		case tag == "-":
			fs.lost = cmp.Or(fs.lost, "field "+prefix+f.Name+", which is tagged `json:\"-\"`")
		case embedsStruct && name != "" && f.Type.Kind() == reflect.Pointer && !f.IsExported():
			return fmt.Errorf("JSON cannot decode into the unexported embedded pointer %v", f.Type)
		case embedsStruct && name == "":
			before := len(fs.encoded)
			if err := fs.add(indirect(f.Type), prefix+f.Name+"."); err != nil {
				return err
			}
			if len(fs.encoded) > before && f.Type.Kind() == reflect.Pointer && !f.IsExported() {
				return fmt.Errorf("JSON cannot decode into the unexported embedded pointer %v", f.Type)
			}
		case !f.IsExported() && !embedsStruct:
			if f.Name != "_" && f.Type.Size() > 0 {
				fs.lost = cmp.Or(fs.lost, "unexported field "+prefix+f.Name)
			}
		default:
			name = cmp.Or(name, f.Name)
			if other, taken := fs.names[name]; taken {
				return fmt.Errorf("fields %s and %s have the same name in JSON; %s", other, prefix+f.Name, useCBOR)
			}
			fs.names[name] = prefix + f.Name
			fs.encoded = append(fs.encoded, f)
		}
	}
	return nil
}

// hasJSONZero reports whether JSON can encode and decode the zero value of t, which
// takes the place of an excluded field.
func hasJSONZero(t reflect.Type) (ok bool) {
	defer func() { _ = recover() }() // the methods of t may not expect a zero value
	ptr := reflect.New(t).Interface()
	data, err := json.Marshal(ptr)
	return err == nil && json.Unmarshal(data, ptr) == nil
}

// jsonMarshalMethod returns the name of the method by which t encodes itself as
// JSON, or "" if it has none.
func jsonMarshalMethod(t reflect.Type) string {
	for _, name := range []string{"MarshalJSON", "MarshalText"} {
		if hasMethod(t, name) {
			return name
		}
	}
	return ""
}

// isJSONKey reports whether JSON can encode and decode map keys of type t.
func isJSONKey(t reflect.Type) bool {
	if t.Kind() == reflect.String {
		return true
	}
	if _, marshals := method(t, "MarshalText"); marshals {
		return hasMethod(t, "UnmarshalText")
	}
	return reflect.Int <= t.Kind() && t.Kind() <= reflect.Uintptr
}

func typeError(t reflect.Type, path, format string, args ...any) error {
	err := fmt.Errorf(format, args...)
	if path == "" {
		return err
	}
	return fmt.Errorf("%s of type %v: %w", strings.TrimPrefix(path, "."), t, err)
}
