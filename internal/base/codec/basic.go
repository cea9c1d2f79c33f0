package codec

import (
	"encoding/json"
	"math/big"
	"net/netip"
	"net/url"
	"reflect"
	"strings"
	"sync"
	"time"
)

// A basicIndex holds the types that an interface may hold. A value in an
// interface is stored with the name of its type, unless naturalType implies it.
type basicIndex struct {
	byName map[string]*layout
	byType map[reflect.Type]namedLayout
}

type namedLayout struct {
	*layout
	name string
}

// basicLayouts returns the index of the basic types. The names are part of the
// stored format. They are literals, because a Go release may rename a type.
var basicLayouts = sync.OnceValue(func() basicIndex {
	index := basicIndex{make(map[string]*layout), make(map[reflect.Type]namedLayout)}
	c := compiler{}
	for name, v := range map[string]any{
		"bool": false, "string": "", "float32": float32(0), "float64": float64(0),
		"int": 0, "int8": int8(0), "int16": int16(0), "int32": int32(0), "int64": int64(0),
		"uint": uint(0), "uint8": uint8(0), "uint16": uint16(0), "uint32": uint32(0), "uint64": uint64(0),

		"[]uint8":                 []byte{},
		"[16]uint8":               [16]byte{},
		"[]interface {}":          []any{},
		"[]string":                []string{},
		"map[string]interface {}": map[string]any{},
		"map[string]string":       map[string]string{},
		"json.Number":             json.Number(""),
		"jsontext.Value":          json.RawMessage{}, // an alias of that type
		"time.Time":               time.Time{},
		"time.Duration":           time.Duration(0),
		"big.Int":                 big.Int{},
		"*big.Int":                &big.Int{},
		"url.Values":              url.Values{},
		"netip.Addr":              netip.Addr{},
		"netip.AddrPort":          netip.AddrPort{},
		"netip.Prefix":            netip.Prefix{},
	} {
		basic := reflect.TypeOf(v)
		for name, t := range map[string]reflect.Type{
			name:                 basic,
			"*" + name:           reflect.PointerTo(basic),
			"[]" + name:          reflect.SliceOf(basic),
			"map[string]" + name: reflect.MapOf(reflect.TypeFor[string](), basic),
		} {
			l := c.compile(t, public)
			index.byType[t] = namedLayout{l, name}
			index.byName[name] = l
			// Programs that were built with Go 1.26 have stored this name.
			index.byName[strings.Replace(name, "jsontext.Value", "json.RawMessage", 1)] = l
		}
	}
	return index
})
