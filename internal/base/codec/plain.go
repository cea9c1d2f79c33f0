package codec

import (
	"encoding/json"
	"reflect"
	"strings"
	"time"
)

// A plainCheck reports whether a value is plain data: booleans, numbers,
// strings and times in structs, slices and maps, with nothing that customizes
// their encoding. JSON preserves plain data whenever it can encode it and its
// strings are valid UTF-8.
//
// A result of false does not refuse the value. It only means that the value has
// to be verified by a round trip, so a check returns false for everything it
// does not know. A nil plainCheck accepts every value.
type plainCheck func(v reflect.Value, depth int) bool

// maxPlainDepth bounds the recursion of a plainCheck. Deeper values may be
// cyclic or may exceed the nesting limit of the decoder.
const maxPlainDepth = 500

func neverPlain(reflect.Value, int) bool { return false }

// plainChecks builds the plainCheck for a type. It caches the checks by type,
// because types can be recursive.
type plainChecks map[reflect.Type]*plainCheck

func (seen plainChecks) of(t reflect.Type) plainCheck {
	if check := seen[t]; check != nil {
		return *check
	}
	// If t is recursive, nested occurrences of t use a wrapper around the
	// finished check. The wrapper tracks the nesting depth.
	var complete plainCheck
	check := plainCheck(func(v reflect.Value, depth int) bool {
		return depth < maxPlainDepth && complete(v, depth+1)
	})
	seen[t] = &check
	complete = seen.build(t)
	check = complete
	return complete
}

func (seen plainChecks) build(t reflect.Type) plainCheck {
	switch {
	case t == timeType:
		return func(v reflect.Value, _ int) bool { return !hasOffsetSeconds(timeOf(v)) }
	case t == reflect.TypeFor[json.Number]():
		return func(v reflect.Value, _ int) bool { return v.Len() > 0 } // "" is encoded as 0
	case hasJSONMethods(t):
		return neverPlain
	}
	switch t.Kind() {
	case reflect.Interface:
		return func(v reflect.Value, depth int) bool { return isPlainAny(v.Interface(), depth) }
	case reflect.Pointer:
		return seen.ofPointer(t)
	case reflect.Slice, reflect.Array:
		return seen.ofList(t)
	case reflect.Map:
		return seen.ofMap(t)
	case reflect.Struct:
		return seen.ofStruct(t)
	}
	return nil
}

func (seen plainChecks) ofPointer(t reflect.Type) plainCheck {
	elem := seen.of(t.Elem())
	switch t.Elem().Kind() {
	case reflect.Pointer, reflect.Interface, reflect.Slice, reflect.Map:
		// A non-nil pointer to a nil value is not plain data, because JSON
		// encodes it as null and decodes it as a nil pointer.
		return func(v reflect.Value, depth int) bool {
			return v.IsNil() || !v.Elem().IsNil() && (elem == nil || elem(v.Elem(), depth+1))
		}
	}
	if elem == nil {
		return nil
	}
	return func(v reflect.Value, depth int) bool { return v.IsNil() || elem(v.Elem(), depth+1) }
}

func (seen plainChecks) ofList(t reflect.Type) plainCheck {
	elem := seen.of(t.Elem())
	if elem == nil {
		return nil
	}
	return func(v reflect.Value, depth int) bool {
		for i := range v.Len() {
			if !elem(v.Index(i), depth+1) {
				return false
			}
		}
		return true
	}
}

func (seen plainChecks) ofMap(t reflect.Type) plainCheck {
	if hasJSONMethods(t.Key()) {
		return func(v reflect.Value, _ int) bool { return v.Len() == 0 }
	}
	if t == reflect.TypeFor[map[string]any]() {
		return func(v reflect.Value, depth int) bool {
			return v.IsNil() || isPlainAny(v.Interface(), depth)
		}
	}
	elem := seen.of(t.Elem())
	if elem == nil {
		return nil
	}
	return func(v reflect.Value, depth int) bool {
		value := reflect.New(t.Elem()).Elem()
		for it := v.MapRange(); it.Next(); {
			if value.SetIterValue(it); !elem(value, depth+1) {
				return false
			}
		}
		return true
	}
}

func (seen plainChecks) ofStruct(t reflect.Type) plainCheck {
	type fieldCheck struct {
		index int
		check plainCheck
	}
	var fields []fieldCheck
	for i := range t.NumField() {
		f := t.Field(i)
		if f.Tag.Get("json") == "-" || !f.IsExported() && !f.Anonymous {
			if !isIgnored(t, f) {
				fields = append(fields, fieldCheck{i, func(v reflect.Value, _ int) bool { return v.IsZero() }})
			}
			continue
		}
		if isExcluded(f) || !isPlainField(f) {
			return neverPlain
		}
		if isSliceOrMap(f.Type) && strings.Contains(f.Tag.Get("json"), ",omitempty") {
			// An empty value needs a jsonPatch.
			fields = append(fields, fieldCheck{i, func(v reflect.Value, _ int) bool {
				return v.IsNil() || v.Len() > 0
			}})
		}
		check := seen.of(f.Type)
		if f.Anonymous && f.Type.Kind() == reflect.Pointer {
			check = embeddedPointerCheck(f.Type.Elem(), check)
		}
		if check != nil {
			fields = append(fields, fieldCheck{i, check})
		}
	}
	if len(fields) == 0 {
		return nil
	}
	return func(v reflect.Value, depth int) bool {
		for _, f := range fields {
			if !f.check(v.Field(f.index), depth+1) {
				return false
			}
		}
		return true
	}
}

// embeddedPointerCheck returns the check for an embedded pointer to t. Such a
// pointer is decoded as nil unless at least one field of t is encoded.
func embeddedPointerCheck(t reflect.Type, check plainCheck) plainCheck {
	if t.Kind() != reflect.Struct {
		return check
	}
	for f := range t.Fields() {
		tag := f.Tag.Get("json")
		if f.IsExported() && !f.Anonymous && tag != "-" && !strings.Contains(tag, ",omit") {
			return check
		}
	}
	return func(v reflect.Value, _ int) bool { return v.IsNil() }
}

// isPlainField reports whether a field uses only those features of struct tags
// that cannot change its value.
func isPlainField(f reflect.StructField) bool {
	name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
	if strings.ContainsFunc(name, isUnusualInName) || f.Anonymous && hasJSONMethods(indirect(f.Type)) {
		return false
	}
	for option := range strings.SplitSeq(options, ",") {
		switch option {
		case "", "omitempty":
		case "omitzero":
			// A custom IsZero method may report a nonzero value as zero.
			if f.Type != timeType && hasMethod(indirect(f.Type), "IsZero") {
				return false
			}
		case "string":
			if k := indirect(f.Type).Kind(); k < reflect.Bool || k > reflect.Float64 {
				return false
			}
		default:
			return false
		}
	}
	return true
}

func isUnusualInName(r rune) bool {
	return !('a' <= r && r <= 'z' || 'A' <= r && r <= 'Z' || '0' <= r && r <= '9' ||
		strings.ContainsRune("_-.:/@$#", r))
}

// isPlainAny reports whether x consists of the types that encoding/json
// produces when it decodes into an interface value.
func isPlainAny(x any, depth int) bool {
	if depth >= maxPlainDepth {
		return false
	}
	switch x := x.(type) {
	case nil, bool, float64, string:
		return true
	case []any:
		for _, elem := range x {
			if !isPlainAny(elem, depth+1) {
				return false
			}
		}
		return x != nil
	case map[string]any:
		for _, elem := range x {
			if !isPlainAny(elem, depth+1) {
				return false
			}
		}
		return x != nil
	}
	return false
}

var timeType = reflect.TypeFor[time.Time]()

// timeOf returns the time.Time in v, which must be addressable.
func timeOf(v reflect.Value) time.Time { return *(*time.Time)(v.Addr().UnsafePointer()) }

// hasOffsetSeconds reports whether the zone offset of t is not a whole number
// of minutes. RFC 3339 cannot express such an offset. Most zones have one for
// dates before the introduction of standard time, including the zero time.
func hasOffsetSeconds(t time.Time) bool {
	_, offset := t.Zone()
	return offset%60 != 0
}
