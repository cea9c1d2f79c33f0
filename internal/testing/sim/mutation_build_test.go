package sim_test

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

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// TestMutationsBuild fails when the text that an edit puts into the product is no part of
// it any more.
func TestMutationsBuild(t *testing.T) {
	long.Test(t)
	packages := listPackages(t)
	for _, m := range table {
		t.Run(m.name, func(t *testing.T) {
			t.Parallel()
			edited := m.apply(t)
			for path := range edited {
				packages.check(t, filepath.Dir(path), edited)
			}
		})
	}
}

// A goPackage is what go list says of a package.
type goPackage struct {
	Dir, ImportPath string
	GoFiles         []string
	Export          string // the file in which the compiler left its types
}

// goPackages are those of the module and what they import, by directory and by path.
type goPackages map[string]*goPackage

func listPackages(t *testing.T) goPackages {
	t.Helper()
	list := exec.Command("go", "list", "-export", "-deps", "-json=Dir,ImportPath,GoFiles,Export", "./...")
	list.Dir = root
	out, err := list.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, list.Start())
	packages := make(goPackages)
	for each := json.NewDecoder(out); ; {
		p := new(goPackage)
		if err := each.Decode(p); errors.Is(err, io.EOF) {
			break
		} else {
			require.NoError(t, err)
		}
		packages[p.Dir], packages[p.ImportPath] = p, p
	}
	require.NoError(t, list.Wait())
	return packages
}

// check checks the types of the package in a directory, of which some files are edited: to compile it takes
// ten times as long.
func (packages goPackages) check(t *testing.T, dir string, edited map[string][]byte) {
	t.Helper()
	p := packages[dir]
	require.NotNil(t, p, dir)
	positions := token.NewFileSet()
	var files []*ast.File
	for _, name := range p.GoFiles {
		path := filepath.Join(dir, name)
		var text any // nil: as it is on the disk
		if b := edited[path]; b != nil {
			text = b
		}
		f, err := parser.ParseFile(positions, path, text, parser.SkipObjectResolution)
		require.NoError(t, err)
		files = append(files, f)
	}
	config := types.Config{Importer: importer.ForCompiler(positions, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(packages[path].Export)
	})}
	_, err := config.Check(p.ImportPath, positions, files, nil)
	require.NoError(t, err)
}
