// Package arch_test checks the layering of the module, and that the documentation
// matches the code.
package arch_test

import (
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	module = "github.com/peercache/peercache"
	root   = "../../.."
)

// A layer is a subdirectory of internal that groups packages of the same level.
type layer struct{ name, purpose string }

// layers lists the layers from top to bottom.
var layers = []layer{
	{"engine", "cache algorithms"},
	{"network", "connections and membership"},
	{"state", "in-memory state of a node"},
	{"model", "data types and encodings"},
	{"base", "general utilities"},
}

// depth returns the index in layers of a package, or -1 if it is in no layer.
func depth(pkg string) int {
	return slices.IndexFunc(
		layers,
		func(l layer) bool { return strings.HasPrefix(pkg, module+"/internal/"+l.name+"/") },
	)
}

// sharedTypes lists the public packages that any layer may import, because they
// only define shared types.
var sharedTypes = []string{module + "/report", module + "/snapshot", module + "/tracing"}

// TestLayers checks that a package imports only its own layer and lower layers.
func TestLayers(t *testing.T) {
	list := exec.Command("go", "list", "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./internal/...")
	list.Dir = root
	out, err := list.Output()
	require.NoError(t, err)
	for line := range strings.Lines(string(out)) {
		words := strings.Fields(line)
		pkg := words[0]
		if strings.HasPrefix(pkg, module+"/internal/testing/") {
			continue
		}
		require.GreaterOrEqual(t, depth(pkg), 0, "%s is in no layer", pkg)
		for _, imported := range words[1:] {
			if strings.HasPrefix(imported, module) && !slices.Contains(sharedTypes, imported) {
				assert.GreaterOrEqual(t, depth(imported), depth(pkg), "%s imports %s", pkg, imported)
			}
		}
	}
}

// TestRootLinksNoOptionalModules checks the README's promise that a program that
// imports only the root package links none of these modules.
func TestRootLinksNoOptionalModules(t *testing.T) {
	optional := []string{
		"go.etcd.io/raft/v3",
		"github.com/yuin/gopher-lua",
		"github.com/bradfitz/gomemcache",
		"github.com/golang/groupcache",
	}
	goMod, err := os.ReadFile(path.Join(root, "go.mod"))
	require.NoError(t, err)
	for _, name := range optional {
		assert.True(t, slices.Contains(strings.Fields(string(goMod)), name),
			"go.mod no longer lists %s; update this test and the README", name)
	}
	for _, goos := range []string{"linux", "darwin", "windows"} {
		list := exec.Command("go", "list", "-deps", "-f", "{{with .Module}}{{.Path}}{{end}}", ".")
		list.Dir = root
		list.Env = append(os.Environ(), "GOOS="+goos, "GOARCH=amd64")
		out, err := list.Output()
		require.NoError(t, err)
		linked := strings.Fields(string(out))
		require.Contains(t, linked, module)
		for _, name := range optional {
			assert.False(t, slices.Contains(linked, name), "the root package links %s on %s", name, goos)
		}
	}
}

// TestReleasedModulesUseOnlyThePublicAPI covers the tests of these modules too. A user
// may combine such a module with a newer root module, and "go mod tidy" then fails if a
// test imports an internal package that has been renamed.
func TestReleasedModulesUseOnlyThePublicAPI(t *testing.T) {
	script, err := os.ReadFile(path.Join(root, ".ci/release"))
	require.NoError(t, err)
	list := regexp.MustCompile(`(?m)^modules=\(\. (.+)\)`).FindSubmatch(script)
	require.NotNil(t, list)
	released := strings.Fields(string(list[1]))
	for _, name := range filesWithExtension(t, ".go") {
		contains := func(dir string) bool { return strings.HasPrefix(filepath.ToSlash(name), root+"/"+dir+"/") }
		if !slices.ContainsFunc(released, contains) {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ImportsOnly)
		require.NoError(t, err)
		for _, imported := range file.Imports {
			assert.NotContains(t, imported.Path.Value, module+"/internal/", name)
		}
	}
}

// filesWithExtension returns the paths of the matching files in all modules.
func filesWithExtension(t *testing.T, extension string) (names []string) {
	require.NoError(t, filepath.WalkDir(root, func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == root {
			return err
		}
		if entry.IsDir() && (strings.HasPrefix(entry.Name(), ".") || entry.Name() == "node_modules") {
			return filepath.SkipDir
		}
		if !entry.IsDir() && filepath.Ext(name) == extension {
			names = append(names, name)
		}
		return nil
	}))
	return names
}

// TestDocReferencesExist checks that every file named in the documents on the
// design exists, and contains the identifier that is cited with it.
func TestDocReferencesExist(t *testing.T) {
	for _, doc := range append(designChapters(t), path.Join(root, "docs/ARCHITECTURE.md")) {
		t.Run(filepath.Base(doc), func(t *testing.T) { checkReferences(t, doc) })
	}
}

// designChapters returns the paths of the files in docs/design.
func designChapters(t *testing.T) []string {
	chapters, err := filepath.Glob(path.Join(root, "docs/design/*.md"))
	require.NoError(t, err)
	require.NotEmpty(t, chapters)
	return chapters
}

func checkReferences(t *testing.T, doc string) {
	text, err := os.ReadFile(doc)
	require.NoError(t, err)
	read := func(name string) string {
		candidates, err := filepath.Glob(path.Join(root, "internal/*", name))
		require.NoError(t, err)
		file, err := os.ReadFile(append(candidates, path.Join(root, name))[0])
		require.NoError(t, err)
		return string(file)
	}
	reference := regexp.MustCompile("`([A-Za-z.]+)`,\\s+([a-z_/]+\\.go)\\b")
	for _, m := range reference.FindAllStringSubmatch(string(text), -1) {
		name := m[1][strings.LastIndex(m[1], ".")+1:]
		require.True(
			t,
			regexp.MustCompile(`\b`+name+`\b`).MatchString(read(m[2])),
			"%s refers to an identifier that is not in the file",
			m[0],
		)
	}
	for _, m := range regexp.MustCompile("`([a-z_/]+\\.go)`").FindAllStringSubmatch(string(text), -1) {
		read(m[1])
	}
}
