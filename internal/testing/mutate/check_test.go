package mutate

import (
	"encoding/json"
	"errors"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestMutationsFitTheProduct checks that the old text of every edit occurs
// exactly once in its source file.
func TestMutationsFitTheProduct(t *testing.T) {
	for _, m := range loadAll(t) {
		_, err := m.Apply(module)
		assert.NoError(t, err)
	}
}

// TestMutationsNameExistingTests checks that the test of each mutation is in the
// package that the mutation names.
func TestMutationsNameExistingTests(t *testing.T) {
	tests := newTestIndex(module)
	for _, m := range loadAll(t) {
		_, err := tests.filesOf(m.Test)
		assert.NoError(t, err, m.Position())
	}
}

// TestMutationsBuild checks that the code still type-checks after each mutation
// is applied. It catches replacement text that refers to renamed or removed
// identifiers.
func TestMutationsBuild(t *testing.T) {
	long.Scale(t)
	packages := listPackages(t)
	for _, m := range loadAll(t) {
		t.Run(m.name(), func(t *testing.T) {
			t.Parallel()
			edited := mutatedFiles(t, m)
			for path := range edited {
				packages.check(t, filepath.Dir(path), edited)
			}
		})
	}
}

// A goPackage holds the fields of go list's output for one package.
type goPackage struct {
	Dir, ImportPath string
	GoFiles         []string
	Export          string // path of the file with the package's export data
}

// goPackages indexes the module's packages and their dependencies by both
// directory and import path.
type goPackages map[string]*goPackage

func listPackages(t *testing.T) goPackages {
	t.Helper()
	list := exec.Command("go", "list", "-export", "-deps", "-json=Dir,ImportPath,GoFiles,Export", "./...")
	list.Dir = root
	out, err := list.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, list.Start())
	packages := make(goPackages)
	for decoder := json.NewDecoder(out); ; {
		p := new(goPackage)
		if err := decoder.Decode(p); errors.Is(err, io.EOF) {
			break
		} else {
			require.NoError(t, err)
		}
		packages[p.Dir] = p
		packages[p.ImportPath] = p
	}
	require.NoError(t, list.Wait())
	return packages
}

// check type-checks the package in dir, using the contents in edited in place
// of the files on disk. Type-checking is about ten times faster than compiling.
func (packages goPackages) check(t *testing.T, dir string, edited map[string][]byte) {
	t.Helper()
	p := packages[dir]
	require.NotNil(t, p, dir)
	fset := token.NewFileSet()
	var files []*ast.File
	for _, name := range p.GoFiles {
		path := filepath.Join(dir, name)
		var text any // nil makes the parser read the file from disk
		if b := edited[path]; b != nil {
			text = b
		}
		f, err := parser.ParseFile(fset, path, text, parser.SkipObjectResolution)
		require.NoError(t, err)
		files = append(files, f)
	}
	config := types.Config{Importer: importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(packages[path].Export)
	})}
	_, err := config.Check(p.ImportPath, fset, files, nil)
	require.NoError(t, err)
}
