package codec

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

// A jsonPatch edits JSON text so that nil and empty fields stay distinct, as NULL
// and an empty array do in a database. It adds an empty slice or map that omitempty
// has left out. It drops a nil field, such as a json.RawMessage, whose encoding is
// not decoded as nil. The keys are member names or array indexes.
type jsonPatch map[string]jsonEdit

// A jsonEdit has at most one nonzero field.
type jsonEdit struct {
	add    []byte
	drop   bool
	nested jsonPatch
}

// patchFor returns the patch for an original value a and its decoded value b, or nil.
func (f *Format) patchFor(a, b reflect.Value) (patch jsonPatch) {
	if !a.IsValid() || !b.IsValid() || !f.info(a.Type()).patchable {
		return nil
	}
	set := func(name string, edit jsonEdit) {
		if patch == nil {
			patch = make(jsonPatch)
		}
		patch[name] = edit
	}
	switch a.Kind() {
	case reflect.Pointer:
		return f.patchFor(a.Elem(), b.Elem())
	case reflect.Slice, reflect.Array:
		for i := range min(a.Len(), b.Len()) {
			if nested := f.patchFor(a.Index(i), b.Index(i)); nested != nil {
				set(strconv.Itoa(i), jsonEdit{nested: nested})
			}
		}
	case reflect.Map:
		lookup := (&comparer{format: f}).mapLookup(b, false)
		for it := a.MapRange(); it.Next(); {
			if nested := f.patchFor(Addressable(it.Value()), lookup(it.Key())); nested != nil {
				set(jsonKey(it.Key()), jsonEdit{nested: nested})
			}
		}
	case reflect.Struct:
		b = Addressable(b)
		patchField := func(index int, x reflect.Value) {
			var edit jsonEdit
			y := fieldOf(b, index)
			if !isSliceOrMap(x.Type()) || x.Len() > 0 || x.IsNil() == y.IsNil() {
				if edit.nested = f.patchFor(x, y); edit.nested == nil {
					return
				}
			} else if edit.drop = x.IsNil(); !edit.drop {
				edit.add, _ = appendJSON(nil, x.Addr().Interface()) // An empty json.RawMessage has no encoding.
			}
			declared := a.Type().Field(index)
			name, _, _ := strings.Cut(declared.Tag.Get("json"), ",")
			if strings.ContainsFunc(name, isUnusualInName) { // encoding/json ignores some names.
				probe := reflect.StructField{Name: "F", Type: reflect.TypeFor[*int](), Tag: declared.Tag}
				object := reflect.New(reflect.StructOf([]reflect.StructField{probe})).Elem()
				object.Field(0).Set(reflect.ValueOf(new(int)))
				if name = firstMember(object); name == probe.Name {
					name = ""
				}
			}
			if name == "" && declared.Anonymous && indirect(declared.Type).Kind() == reflect.Struct {
				for name, promoted := range edit.nested {
					set(name, promoted)
				}
			} else {
				set(cmp.Or(name, declared.Name), edit)
			}
		}
		info := f.info(a.Type())
		for _, field := range info.fields {
			patchField(field.index, fieldOf(a, field.index))
		}
		for _, index := range info.excluded {
			patchField(index, reflect.New(a.Field(index).Type()).Elem())
		}
	}
	return patch
}

// jsonKey returns the member name for a map key.
func jsonKey(key reflect.Value) string {
	object := reflect.MakeMap(reflect.MapOf(key.Type(), reflect.TypeFor[int]()))
	object.SetMapIndex(key, reflect.ValueOf(0))
	return firstMember(object)
}

// firstMember returns the name of the first member in the encoding of a map or struct.
func firstMember(object reflect.Value) (name string) {
	text, _ := json.Marshal(object.Interface()) // The name has been encoded before.
	_ = json.NewDecoder(bytes.NewReader(bytes.TrimPrefix(text, []byte("{")))).Decode(&name)
	return name
}

// isPatchable reports whether t has no JSON methods of its own, and contains a
// struct field that is a slice or map.
func isPatchable(t reflect.Type) bool {
	return !hasJSONMethods(t) && reaches(t, func(t reflect.Type) bool {
		return hasField(t, func(f reflect.StructField) bool { return f.IsExported() && isSliceOrMap(f.Type) })
	})
}

func isSliceOrMap(t reflect.Type) bool { return t.Kind() == reflect.Slice || t.Kind() == reflect.Map }

// apply appends the next value of d, which reads valid JSON, to dst. It consumes p.
func (p jsonPatch) apply(dst []byte, d *json.Decoder) []byte {
	if p == nil {
		var text json.RawMessage
		_ = d.Decode(&text)
		return append(dst, text...)
	}
	token, _ := d.Token()
	open, ok := token.(json.Delim)
	if !ok {
		return dst // Format.Append rejects the result.
	}
	dst = append(dst, byte(open))
	start := len(dst)
	begin := func(name string) []byte {
		if len(dst) > start {
			dst = append(dst, ',')
		}
		if open == '[' {
			return dst
		}
		dst, _ = appendJSON(dst, name)
		return append(dst, ':')
	}
	for i := 0; d.More(); i++ {
		name := strconv.Itoa(i)
		if open == '{' {
			token, _ = d.Token()
			name, _ = token.(string)
		}
		if edit := p[name]; edit.drop {
			_ = d.Decode(new(json.RawMessage))
		} else {
			dst = edit.nested.apply(begin(name), d)
		}
		delete(p, name)
	}
	for _, name := range slices.Sorted(maps.Keys(p)) {
		if text := p[name].add; text != nil {
			dst = append(begin(name), text...)
		}
	}
	token, _ = d.Token()
	end, _ := token.(json.Delim)
	return append(dst, byte(end))
}
