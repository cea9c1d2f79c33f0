package peercache

import (
	"fmt"
	"reflect"
	"runtime"
	"testing"
	"weak"

	"github.com/stretchr/testify/require"
)

// An option that untypedOptions forgets would be ignored without any error.
func TestEveryOptionReachesTheCore(t *testing.T) {
	var opts Options[int]
	for field, v := range reflect.ValueOf(&opts).Elem().Fields() {
		switch v.Kind() {
		case reflect.Interface, reflect.Struct:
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
	untyped := reflect.ValueOf(untypedOptions(&opts))
	for field, want := range reflect.ValueOf(opts).Fields() {
		got := untyped.FieldByName(field.Name)
		if field.Name == "Codec" || field.Name == "Clone" || !field.IsExported() {
			require.False(t, got.IsValid(), "the core needs no field %s", field.Name)
			continue
		}
		require.True(t, got.IsValid(), field.Name)
		if got.Kind() == reflect.Func {
			require.False(t, got.IsNil(), field.Name)
		} else {
			require.EqualValues(t, want.Interface(), got.Interface(), field.Name)
		}
	}
}

// The shell converts these types by their numbers.
func TestConstantsMatchTheCore(t *testing.T) {
	require.Equal(t, "Available Linearizable", fmt.Sprint(Available, Linearizable))
	sources := []any{SourceNone, SourceNear, SourceStore, SourcePeer, SourceLoad, SourceStale}
	require.Equal(t, "none near store peer load stale", fmt.Sprint(sources...))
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
