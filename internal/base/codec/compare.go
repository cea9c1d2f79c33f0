package codec

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"net/url"
	"reflect"
	"time"
	"unicode/utf8"
)

// A difference is the first part of a value that a round trip has changed.
type difference struct {
	path     string // such as .Items[2].Price
	reason   string
	exported bool // path includes an exported field
}

func differs(format string, args ...any) *difference {
	return &difference{reason: fmt.Sprintf(format, args...)}
}

// within prepends a step to the path of d.
func (d *difference) within(step string) *difference {
	d.path = step + d.path
	return d
}

// compare returns nil if two addressable values of one type are the same in the
// sense of peercache.Options.Codec. That is reflect.DeepEqual, except that
//
//   - the fields for which isIgnored holds are not compared,
//   - nil and empty slices or maps are equal, and so are two NaNs,
//   - times are equal if they are the same instant and, if the original's zone
//     offset has seconds, have the same offset,
//   - a type that encodes itself, and any opaque type inside it, may define equality
//     for all but exported fields (see equalFunc), and may hold JSON text that is
//     reformatted,
//   - inside such a type, the unexported fields of a struct that has a lock are not
//     inspected, because only its own methods can read them safely.
func (f *Format) compare(original, decoded reflect.Value) *difference {
	return (&comparer{format: f}).compare(original, decoded, false)
}

type comparer struct {
	format  *Format
	visited map[visit]bool
	lenient bool // an Equal method has vouched for everything but exported fields
}

type visit struct {
	a, b    Reference
	lenient bool
}

// compare compares the original value a with the decoded value b. The custom
// argument is true if the values are nested in a type that has its own marshal
// method.
func (c *comparer) compare(a, b reflect.Value, custom bool) *difference {
	d := c.compareTyped(a, b, custom)
	if d != nil && c.lenient && !d.exported {
		return nil
	}
	return d
}

// compareAs calls compare with c.lenient set to the given value.
func (c *comparer) compareAs(lenient bool, a, b reflect.Value, custom bool) *difference {
	defer func(old bool) { c.lenient = old }(c.lenient)
	c.lenient = lenient
	return c.compare(a, b, custom)
}

func (c *comparer) compareTyped(a, b reflect.Value, custom bool) *difference {
	t := a.Type()
	// Predeclared types and unnamed non-struct types have no methods.
	if t.PkgPath() == "" && t.Kind() != reflect.Struct {
		return c.compareParts(a, b, nil, custom)
	}
	info := c.format.info(t)
	custom = custom || info.encodes
	d := c.compareParts(a, b, info, custom)
	if d == nil || c.lenient && !d.exported || !info.encodes && !(custom && info.private) {
		// Do not consult an Equal method on plain data, because it might
		// compare only IDs.
		return d
	}
	switch {
	case info.equal != nil && !info.hasLock:
		// Pass copies to the equality method, because some such methods
		// normalize their receiver in place.
		if !info.equal(shallowCopy(a), shallowCopy(b)) {
			return differs("the decoded %v is not equal to the original", t)
		}
		if normalizesFields(t) {
			return nil
		}
		// The method might compare only IDs, so it cannot vouch for exported fields.
		if d.exported {
			return d
		}
		// The comparison stopped at a tolerable difference. Look at the rest.
		return c.compareAs(true, a, b, custom)
	case info.encodes && isBigNumber(t) && c.encode(a) == c.encode(b):
		return nil
	case info.encodes && info.private && !d.exported:
		d.reason += fmt.Sprintf(" (if that is harmless, give %v an Equal method or set Options.Codec)", t)
	}
	return d
}

func (c *comparer) compareParts(a, b reflect.Value, info *typeInfo, custom bool) *difference {
	switch a.Kind() {
	case reflect.Struct:
		return c.compareStructs(a, b, info, custom)
	case reflect.Slice, reflect.Array:
		return c.compareLists(a, b, custom)
	case reflect.Map:
		return c.compareMaps(a, b, custom)
	case reflect.Pointer:
		switch {
		case a.UnsafePointer() == b.UnsafePointer():
			return nil
		case b.IsNil():
			if c.format.patchesJSON && !custom {
				return differs("a non-nil %v is decoded as nil; %s", a.Type(), useCBOR)
			}
			return differs("a non-nil %v is decoded as nil", a.Type())
		case a.IsNil():
			return differs("a nil %v is decoded as non-nil", a.Type())
		case custom && c.revisits(a, b):
			return nil
		}
		return c.compare(a.Elem(), b.Elem(), custom)
	case reflect.Interface:
		if x, y := reflect.TypeOf(a.Interface()), reflect.TypeOf(b.Interface()); x != y {
			return differs("an interface that holds %v is decoded as %v; use a concrete type", x, y)
		} else if x == nil {
			return nil
		}
		return c.compare(Addressable(a.Elem()), Addressable(b.Elem()), custom)
	case reflect.Func, reflect.Chan, reflect.UnsafePointer:
		if a.IsNil() == b.IsNil() {
			return nil
		}
	case reflect.Float32, reflect.Float64:
		if x, y := a.Float(), b.Float(); x == y || math.IsNaN(x) && math.IsNaN(y) {
			return nil
		}
	case reflect.String:
		if a.String() == b.String() {
			return nil
		} else if !utf8.ValidString(a.String()) {
			return differs("the string is not valid UTF-8; make it a []byte, or %s", useCBOR)
		}
	default:
		if a.Equal(b) {
			return nil
		}
	}
	return differs("the decoded %v differs from the original", a.Type())
}

// revisits reports whether a and b have been compared before. Only a type with
// marshal methods can contain a cycle and still be encoded.
func (c *comparer) revisits(a, b reflect.Value) bool {
	pair := visit{ReferenceOf(a), ReferenceOf(b), c.lenient}
	if c.visited[pair] {
		return true
	}
	if c.visited == nil {
		c.visited = make(map[visit]bool)
	}
	c.visited[pair] = true
	return false
}

func (c *comparer) compareStructs(a, b reflect.Value, info *typeInfo, custom bool) *difference {
	if info.isTime {
		// Most formats drop or misread a zone offset that is not a whole number
		// of minutes.
		x, y := timeOf(a), timeOf(b)
		if x.Equal(y) && (!hasOffsetSeconds(x) || x.Format(offsetLayout) == y.Format(offsetLayout)) {
			return nil
		}
		return differs("the decoded time differs from the original")
	}
	for _, field := range info.fields {
		if custom && info.hasLock && !field.exported {
			continue
		}
		x, y := fieldOf(a, field.index), fieldOf(b, field.index)
		if d := c.compareAs(c.lenient && !field.exported, x, y, custom); d != nil {
			d.exported = d.exported || field.exported
			return d.within("." + field.name)
		}
	}
	return nil
}

const offsetLayout = "-07:00:00"

func (c *comparer) compareLists(a, b reflect.Value, custom bool) *difference {
	if a.Type().Elem() == reflect.TypeFor[byte]() {
		if bytes.Equal(a.Bytes(), b.Bytes()) || custom && sameJSONText(a.Bytes(), b.Bytes()) {
			return nil
		}
		if a.Len() == 0 && string(b.Bytes()) == "null" {
			return differs("a nil or empty %v is decoded as the text null; %s", a.Type(), useCBOR)
		}
		return differs("the decoded bytes differ from the original")
	}
	if a.Len() != b.Len() {
		return differs("%d elements are decoded as %d", a.Len(), b.Len())
	}
	for i := range a.Len() {
		if d := c.compare(a.Index(i), b.Index(i), custom); d != nil {
			return d.within(IndexStep(i))
		}
	}
	return nil
}

// sameJSONText reports whether two JSON texts differ only in white space and escape
// sequences, as a json.RawMessage may after a round trip.
func sameJSONText(original, decoded []byte) bool {
	normalize := func(text []byte) (string, bool) {
		var compact, escaped bytes.Buffer
		err := json.Compact(&compact, text)
		json.HTMLEscape(&escaped, compact.Bytes())
		return escaped.String(), err == nil
	}
	a, validA := normalize(original)
	b, validB := normalize(decoded)
	return validA && validB && a == b
}

func (c *comparer) compareMaps(a, b reflect.Value, custom bool) *difference {
	if a.Len() == 0 && b.Len() == 0 || custom && c.revisits(a, b) {
		return nil
	}
	lookup := c.mapLookup(b, custom)
	for it := a.MapRange(); it.Next(); {
		key := it.Key()
		elem := lookup(key)
		if !elem.IsValid() {
			if key.Kind() == reflect.String && !utf8.ValidString(key.String()) {
				return differs("the map key is not valid UTF-8; %s", useCBOR).within(KeyStep)
			}
			return differs("the decoded map lacks this key").within(KeyStep)
		}
		if d := c.compare(Addressable(it.Value()), Addressable(elem), custom); d != nil {
			return d.within(KeyStep)
		}
	}
	if a.Len() != b.Len() {
		return differs("%d map keys are decoded as %d", a.Len(), b.Len())
	}
	return nil
}

// mapLookup returns a function like decoded.MapIndex for the keys of the original map.
// Two keys, such as time.Time values, can be equivalent without being ==. Such keys are
// matched by their encodings.
func (c *comparer) mapLookup(decoded reflect.Value, custom bool) func(key reflect.Value) reflect.Value {
	var byEncoding map[string]reflect.Value
	return func(key reflect.Value) reflect.Value {
		if elem := decoded.MapIndex(key); elem.IsValid() {
			return elem
		}
		if byEncoding == nil {
			byEncoding = make(map[string]reflect.Value, decoded.Len())
			for _, k := range decoded.MapKeys() {
				byEncoding[c.encode(k)] = k
			}
		}
		if k, ok := byEncoding[c.encode(key)]; ok && c.compare(Addressable(key), Addressable(k), custom) == nil {
			return decoded.MapIndex(k)
		}
		return reflect.Value{}
	}
}

// encode returns the encoding of a part of a value, or "" if it has none.
func (c *comparer) encode(v reflect.Value) string {
	ptr := Addressable(v).Addr().Interface()
	data, err := c.format.Marshal(nil, ptr)
	// Fall back to JSON. A type's MarshalBinary method can encode a whole map
	// even if the individual keys have no binary encoding.
	if err != nil {
		data, _ = json.Marshal(ptr)
	}
	return string(data)
}

// typeInfo is the information about a type that comparisons need.
type typeInfo struct {
	marshals  bool        // the type has marshal methods
	encodes   bool        // the type has a method that encodes it
	hasLock   bool        // the type is a struct with a mutex or sync.Once
	isTime    bool        // the type is time.Time or is defined as time.Time
	patchable bool        // see isPatchable
	excludes  bool        // the type has an excluded field, at any depth
	dynamic   bool        // the type has an interface, at any depth
	private   bool        // at least one element of fields is unexported
	fields    []fieldInfo // the struct fields that must survive a round trip
	excluded  []int       // indexes of the excluded fields
	equal     func(a, b reflect.Value) bool
}

type fieldInfo struct {
	index    int
	name     string
	exported bool // the field is exported or embedded
}

func (f *Format) info(t reflect.Type) *typeInfo {
	if info, ok := f.types.Load(t); ok {
		return info.(*typeInfo)
	}
	info := &typeInfo{
		marshals: hasMarshalMethods(t),
		encodes: hasMethod(t, "MarshalJSON", "MarshalJSONTo", "MarshalText", "AppendText",
			"MarshalBinary", "MarshalCBOR", "GobEncode"),
		isTime:    isTime(t),
		patchable: f.patchesJSON && isPatchable(t),
		excludes:  reaches(t, func(t reflect.Type) bool { return hasField(t, isExcluded) }),
		dynamic:   reaches(t, func(t reflect.Type) bool { return t.Kind() == reflect.Interface }),
	}
	if !info.isTime {
		info.equal = equalFunc(t)
	}
	if t.Kind() == reflect.Struct && !info.isTime {
		for i := range t.NumField() {
			switch field := t.Field(i); {
			case isLock(field.Type):
				info.hasLock = true
			case isExcluded(field):
				info.excluded = append(info.excluded, i)
			case !isIgnored(t, field):
				info.fields = append(info.fields, fieldInfo{index: i, name: field.Name, exported: isVisible(field)})
				info.private = info.private || !field.IsExported()
			}
		}
	}
	f.types.Store(t, info)
	return info
}

// normalizesFields reports whether t is a library type whose exported fields have
// several representations of one value.
func normalizesFields(t reflect.Type) bool {
	switch t.String() {
	case "url.URL", "resource.Quantity", "pgtype.Numeric", "apd.Decimal":
		return true
	}
	return kubernetesTimePrecision(t) != 0
}

// equalFunc returns the type's own notion of equality, or nil if it has none.
// Decimals, big numbers and IP addresses, for example, have several
// representations of one value. The arguments must be addressable.
func equalFunc(t reflect.Type) func(a, b reflect.Value) bool {
	if precision := kubernetesTimePrecision(t); precision != 0 {
		return func(a, b reflect.Value) bool {
			return timeOf(a.Field(0)).Truncate(precision).Equal(timeOf(b.Field(0)).Truncate(precision))
		}
	}
	if t == reflect.TypeFor[url.URL]() {
		return func(a, b reflect.Value) bool {
			return a.Addr().Interface().(*url.URL).String() == b.Addr().Interface().(*url.URL).String()
		}
	}
	ptr := reflect.PointerTo(t)
	for _, name := range []string{"Equal", "Equals", "Cmp", "Compare"} {
		// A method promoted from an embedded field takes that field's type as
		// its parameter, so it fails the signature check below.
		m, ok := method(ptr, name)
		if !ok || m.Type.NumIn() != 2 || m.Type.NumOut() != 1 {
			continue
		}
		param, result := m.Type.In(1), m.Type.Out(0).Kind()
		if param == reflect.TypeFor[any]() {
			param = ptr
		}
		if param != t && param != ptr || result != reflect.Bool && result != reflect.Int {
			continue
		}
		return func(a, b reflect.Value) bool {
			if param == ptr {
				b = b.Addr()
			}
			out := m.Func.Call([]reflect.Value{a.Addr(), b})[0]
			return result == reflect.Bool && out.Bool() || result == reflect.Int && out.Int() == 0
		}
	}
	return nil
}

// kubernetesTimePrecision returns the precision of t if t is a timestamp type
// of the Kubernetes API, and 0 otherwise. These types are encoded with reduced
// precision by design. Their Equal methods nevertheless compare the nanoseconds
// that metav1.Now returns, so they cannot verify a round trip.
func kubernetesTimePrecision(t reflect.Type) time.Duration {
	if t.PkgPath() != "k8s.io/apimachinery/pkg/apis/meta/v1" {
		return 0
	}
	return map[string]time.Duration{"Time": time.Second, "MicroTime": time.Microsecond}[t.Name()]
}

// isBigNumber reports whether t is a number that consists of a big.Int and scalars
// such as an exponent. Examples without an Equal method are pgtype.Numeric and types
// defined as a decimal. Two such numbers are equal if their encodings are.
func isBigNumber(t reflect.Type) bool {
	if t.Kind() != reflect.Struct || hasField(t, isVisible) && !normalizesFields(t) {
		return false
	}
	bigInts := 0
	for f := range t.Fields() {
		if k := f.Type.Kind(); indirect(f.Type).String() == "big.Int" && !f.Anonymous {
			bigInts++
		} else if k < reflect.Bool || k > reflect.Uint64 {
			return false
		}
	}
	return bigInts == 1
}
