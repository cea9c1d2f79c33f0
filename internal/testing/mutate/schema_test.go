package mutate

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// A branch is a statement for the start of a function. If its mutation is
// selected, it runs the mutated body instead of the rest of the function.
type branch struct {
	path, pkg string // source file and its package name
	offset    int    // in bytes
	text      string
}

// branchesOf returns a branch for each function that m changes. It returns false
// if m changes code outside of function bodies.
func branchesOf(t *testing.T, m *Mutation) (branches []branch, ok bool) {
	t.Helper()
	for path, edited := range mutatedFiles(t, m) {
		original, err := os.ReadFile(path)
		require.NoError(t, err)
		before := parseSource(t, original)
		after := parseSource(t, edited)
		if len(before.Decls) != len(after.Decls) {
			return nil, false
		}
		for i, decl := range before.Decls {
			if before.text(decl) == after.text(after.Decls[i]) {
				continue
			}
			old, _ := decl.(*ast.FuncDecl)
			mutated, _ := after.Decls[i].(*ast.FuncDecl)
			if old == nil || mutated == nil || before.text(old.Type) != after.text(mutated.Type) {
				return nil, false
			}
			text := fmt.Sprintf("if selectedMutation == %q { %s };", m.name(), after.tailCall(mutated))
			branches = append(branches, branch{path, before.Name.Name, int(old.Body.Lbrace-before.FileStart) + 1, text})
		}
	}
	return branches, true
}

// insertBranches returns the contents of the files that the branches change or
// need, keyed by absolute path.
func insertBranches(t *testing.T, branches []branch) map[string][]byte {
	t.Helper()
	// Insert from the end of each file, so that the remaining offsets stay valid.
	slices.SortStableFunc(branches, func(a, b branch) int { return b.offset - a.offset })
	files := make(map[string][]byte)
	for _, b := range branches {
		if files[b.path] == nil {
			original, err := os.ReadFile(b.path)
			require.NoError(t, err)
			files[b.path] = original
		}
		files[b.path] = slices.Insert(files[b.path], b.offset, []byte(b.text)...)
		// For an external test package, the name of this file ends in "_test.go".
		files[filepath.Join(filepath.Dir(b.path), "selected_"+b.pkg+".go")] = fmt.Appendf(nil,
			`package %s; import "os"; var selectedMutation = os.Getenv("PEERCACHE_MUTATION")`, b.pkg)
	}
	return files
}

// A sourceFile is a parsed Go file with its contents.
type sourceFile struct {
	*ast.File
	contents []byte
}

func parseSource(t *testing.T, contents []byte) sourceFile {
	t.Helper()
	f, err := parser.ParseFile(token.NewFileSet(), "", contents, parser.SkipObjectResolution)
	require.NoError(t, err)
	return sourceFile{f, contents}
}

func (f sourceFile) text(n ast.Node) string {
	return string(f.contents[n.Pos()-f.FileStart : n.End()-f.FileStart])
}

// tailCall returns statements that call a copy of fn with the parameters of fn,
// and return its results.
func (f sourceFile) tailCall(fn *ast.FuncDecl) string {
	var params, args string
	for _, field := range fn.Type.Params.List {
		typ := f.text(field.Type)
		if variadic, ok := field.Type.(*ast.Ellipsis); ok {
			typ = "[]" + f.text(variadic.Elt)
		}
		for _, name := range field.Names {
			if name.Name != "_" {
				params += name.Name + " " + typ + ","
				args += name.Name + ","
			}
		}
	}
	if fn.Type.Results == nil {
		return fmt.Sprintf("func(%s) %s(%s); return", params, f.text(fn.Body), args)
	}
	return fmt.Sprintf("return func(%s) %s %s(%s)", params, f.text(fn.Type.Results), f.text(fn.Body), args)
}
