package groupcache

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

const (
	oldPath = "github.com/golang/groupcache"
	newPath = "github.com/peercache/peercache/groupcache"
)

// loadPackages returns type information for the given packages, read from the
// compiler's export data.
func loadPackages(t *testing.T, paths ...string) []*types.Package {
	t.Helper()
	list := exec.Command(
		"go",
		append([]string{"list", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}"}, paths...)...)
	list.Stderr = os.Stderr
	out, err := list.Output()
	require.NoError(t, err)
	files := make(map[string]string)
	for line := range strings.Lines(string(out)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		files[path] = file
	}
	from := importer.ForCompiler(
		token.NewFileSet(),
		"gc",
		func(path string) (io.ReadCloser, error) { return os.Open(files[path]) },
	)
	var packages []*types.Package
	for _, path := range paths {
		p, err := from.Import(path)
		require.NoError(t, err)
		packages = append(packages, p)
	}
	return packages
}

// exportedAPI returns a description of each exported identifier, field and
// method of p, keyed by name. Types from the packages in paths are unqualified.
func exportedAPI(p *types.Package, paths ...string) map[string]string {
	qualify := func(other *types.Package) string {
		for _, path := range paths {
			if other.Path() == path {
				return ""
			}
		}
		return other.Path()
	}
	lines := make(map[string]string)
	for _, name := range p.Scope().Names() {
		object := p.Scope().Lookup(name)
		if !object.Exported() {
			continue
		}
		typeOf := types.Unalias(object.Type())
		switch object := object.(type) {
		case *types.Const:
			lines[name] = fmt.Sprintf("const %s = %s", typeString(typeOf, qualify), object.Val())
		case *types.TypeName:
			lines[name] = "type " + kindOf(typeOf, qualify)
			members(lines, name, typeOf, qualify)
		default:
			lines[name] = typeString(typeOf, qualify)
		}
	}
	return lines
}

// typeString is like types.TypeString, but resolves aliases.
func typeString(t types.Type, qualify types.Qualifier) string {
	tuple := func(vars *types.Tuple) string {
		var parts []string
		for v := range vars.Variables() {
			parts = append(parts, typeString(v.Type(), qualify))
		}
		return "(" + strings.Join(parts, ", ") + ")"
	}
	switch t := types.Unalias(t).(type) {
	case *types.Signature:
		return fmt.Sprintf("func%s%s variadic %v", tuple(t.Params()), tuple(t.Results()), t.Variadic())
	case *types.Pointer:
		return "*" + typeString(t.Elem(), qualify)
	case *types.Slice:
		return "[]" + typeString(t.Elem(), qualify)
	default:
		return types.TypeString(t, qualify)
	}
}

// kindOf describes the underlying type of t, omitting struct fields and
// interface methods.
func kindOf(t types.Type, qualify types.Qualifier) string {
	named, ok := t.(*types.Named)
	if !ok {
		return typeString(t, qualify)
	}
	switch under := named.Underlying().(type) {
	case *types.Struct:
		return "struct"
	case *types.Interface:
		return "interface"
	default:
		return typeString(under, qualify)
	}
}

// members adds the exported fields and methods of t to lines.
func members(lines map[string]string, name string, t types.Type, qualify types.Qualifier) {
	if s, ok := t.Underlying().(*types.Struct); ok {
		for field := range s.Fields() {
			if field.Exported() {
				lines[name+"."+field.Name()] = "field " + typeString(field.Type(), qualify)
			}
		}
	}
	for _, receiver := range []types.Type{t, types.NewPointer(t)} {
		set := types.NewMethodSet(receiver)
		for selection := range set.Methods() {
			if method := selection.Obj(); method.Exported() {
				_, byPointer := receiver.(*types.Pointer)
				if _, byValue := lines[name+"."+method.Name()]; byPointer && byValue {
					continue
				}
				lines[name+"."+method.Name()] = fmt.Sprintf(
					"method of pointer %v: %s",
					byPointer,
					typeString(method.Type(), qualify),
				)
			}
		}
	}
}

// This package and its subpackages export every identifier that
// golang/groupcache exports, with the same type apart from the package path.
func TestExportsMatchOriginal(t *testing.T) {
	long.Medium(t)
	minCounts := map[string]int{
		"": 60, "/lru": 10, "/consistenthash": 5, "/singleflight": 1, "/groupcachepb": 14,
	}
	for subpackage, minCount := range minCounts {
		both := loadPackages(t, oldPath+subpackage, newPath+subpackage)
		old := exportedAPI(
			both[0],
			oldPath+subpackage,
			newPath+subpackage,
		)
		ours := exportedAPI(
			both[1],
			oldPath+subpackage,
			newPath+subpackage,
		)
		require.Greater(t, len(old), minCount, subpackage)
		for name, want := range old {
			require.Equal(t, want, ours[name], "%s %s", subpackage, name)
			if subpackage == "" {
				continue
			}
			if object, ok := both[0].Scope().Lookup(name).(*types.TypeName); ok {
				require.True(
					t,
					types.Identical(object.Type(), types.Unalias(both[1].Scope().Lookup(name).Type())),
					"%s should alias the original type",
					name,
				)
			}
		}
		t.Logf("%q: %d identifiers, fields and methods, %d of them new", subpackage, len(ours), len(ours)-len(old))
	}
}

// The data types are aliases of the types in golang/groupcache.
func TestDataTypesAliasOriginal(t *testing.T) {
	long.Medium(t)
	both := loadPackages(t, oldPath, newPath)
	for _, name := range []string{
		"Getter", "GetterFunc", "Sink", "ByteView", "Stats", "AtomicInt", "CacheStats", "CacheType",
		"ProtoGetter", "PeerPicker", "NoPeers", "HTTPPoolOptions", "Context",
	} {
		old := both[0].Scope().Lookup(name).Type()
		ours := both[1].Scope().Lookup(name).Type()
		require.True(t, types.Identical(types.Unalias(old), types.Unalias(ours)), name)
	}
}
