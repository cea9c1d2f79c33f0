package peercache

import (
	"reflect"
	"runtime"
	"testing"
	"weak"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/read"
)

// An option that untypedOptions forgets would be ignored without any error.
func TestEveryOptionReachesTheCore(t *testing.T) {
	var opts Options[int]
	for field, v := range reflect.ValueOf(&opts).Elem().Fields() {
		switch v.Kind() {
		case reflect.Interface:
		case reflect.Func:
			v.Set(reflect.MakeFunc(v.Type(), nil))
		case reflect.Slice:
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		case reflect.Bool:
			v.SetBool(true)
		default: // Each number is different, to detect swapped fields.
			v.Set(reflect.ValueOf(field.Index[0]).Convert(v.Type()))
		}
	}
	for field, v := range reflect.ValueOf(untypedOptions(&opts)).Fields() {
		switch {
		case field.Name == "Codec" || field.Name == "Clone":
			require.True(t, v.IsZero(), "only the shell uses %s", field.Name)
		case v.Kind() == reflect.Func:
			require.False(t, v.IsNil(), field.Name)
		default:
			require.Equal(t, reflect.ValueOf(opts).Field(field.Index[0]).Interface(), v.Interface(), field.Name)
		}
	}
}

// The pool of scratch values must not keep the application's values alive. A pool keeps
// its contents during one garbage collection.
func TestScratchValuesAreCleared(t *testing.T) {
	type record struct{ Text [64]byte }
	node, err := Start(t.Context(), Config{})
	require.NoError(t, err)
	defer node.Close()
	c, err := New(node, "c", Options[*record]{})
	require.NoError(t, err)
	ctx := t.Context()

	for name, call := range map[string]func(v *record) (*record, error){
		"Set":     func(v *record) (*record, error) { return v, c.Set(ctx, "k", v) },
		"SetMany": func(v *record) (*record, error) { return v, c.SetMany(ctx, map[string]*record{"k": v}) },
		"Update": func(v *record) (*record, error) {
			return c.Update(ctx, "k", func(*record, bool) (*record, error) { return v, nil })
		},
		"LookupEntry": func(*record) (*record, error) {
			e, _, err := c.LookupEntry(ctx, "k")
			return e.Value, err
		},
	} {
		require.NoError(t, c.Set(ctx, "k", new(record)))
		v, err := call(new(record))
		require.NoError(t, err, name)
		require.NotNil(t, v, name)
		ref := weak.Make(v)
		runtime.GC()
		require.Nil(t, ref.Value(), name)
	}
}

// A load can outlive its cache. Its value must not reach the callers of a later cache that
// has the same name and another type.
func TestLoadedValueOfAnotherTypeIsDecoded(t *testing.T) {
	node, err := Start(t.Context(), Config{})
	require.NoError(t, err)
	defer node.Close()
	cache, err := New(node, "c", Options[string]{})
	require.NoError(t, err)
	c := coreOf(cache)

	type name string
	r := read.Result{Found: true, Decoded: new(name("Ada"))}
	r.Entry.Value, r.Entry.CodecID = []byte("Ada"), c.values.codecID
	v, usable := c.decodeResult(&r, new(string), mustCopy)
	require.True(t, usable)
	require.Equal(t, new("Ada"), v)
}
