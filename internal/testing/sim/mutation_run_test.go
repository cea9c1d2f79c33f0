package sim_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestMutations removes each protocol rule in turn and checks that the
// corresponding test fails. It also checks that the test passes without the
// mutation.
//
// A build takes much longer than most tests. All mutations that change only
// function bodies are therefore compiled into the same binaries, and an
// environment variable selects the mutation (Untch et al., "Mutation Analysis
// Using Mutant Schemata", 1993).
func TestMutations(t *testing.T) {
	if *mutations == "" {
		t.Skip("slow test; enable it with -sim.mutations=all")
	}
	selected := slices.DeleteFunc(slices.Clone(table), func(m mutation) bool {
		return *mutations != "all" && !strings.HasPrefix(m.name, *mutations)
	})
	require.NotEmpty(t, selected, "no mutation has this prefix")
	var branches []branch
	builders := make(map[string]*builder)
	for _, m := range selected {
		if b, ok := m.branches(t); ok {
			branches = append(branches, b...)
		} else {
			builders[m.name] = newBuilder(t, m.apply(t))
		}
	}
	shared := newBuilder(t, insertBranches(t, branches))

	var checked sync.Map // tests that have been run without a mutation
	for _, m := range selected {
		t.Run(m.name, func(t *testing.T) {
			t.Parallel()
			pkg, args := m.command()
			output, err := cmp.Or(builders[m.name], shared).run(t, m.name, pkg, args)
			require.Error(t, err, "mutation was not detected:\n%s", output)
			require.Regexp(t, `--- FAIL|panic: |fatal error: `, output,
				"test binary exited with an error, but no test failed")
			t.Logf("detected %q: %s", m.name, firstFailure(output))
			if _, done := checked.LoadOrStore(fmt.Sprint(pkg, args), true); !done && !*trusted {
				output, err = shared.run(t, "", pkg, args)
				require.NoError(t, err, "test also fails without the mutation:\n%s", output)
			}
		})
	}
}

// command returns the package and the flags of the test that must detect m.
func (m *mutation) command() (pkg string, args []string) {
	if m.test != nil {
		return m.test[0], append([]string{"-test.run=" + m.test[1]}, m.test[2:]...)
	}
	return "./internal/testing/sim",
		[]string{"-test.run=TestSeeds", "-sim.stop", "-sim.plan=" + m.plan, fmt.Sprint("-sim.seeds=", m.seeds)}
}

// A branch is a statement for the start of a function. If its mutation is
// selected, it runs the mutated body instead of the rest of the function.
type branch struct {
	path, pkg string // source file and its package name
	offset    int    // in bytes
	text      string
}

// branches returns a branch for each function that m changes. It returns false
// if m changes code outside of function bodies.
func (m *mutation) branches(t *testing.T) (branches []branch, ok bool) {
	t.Helper()
	for path, edited := range m.apply(t) {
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
			text := fmt.Sprintf("if selectedMutation == %q { %s };", m.name, after.tailCall(mutated))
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

// A builder builds and runs test binaries in which some source files are
// replaced. It is safe for concurrent use.
type builder struct {
	dir string     // holds the replacement files, overlay.json and the binaries
	mu  sync.Mutex // serializes the builds
}

// newBuilder returns a builder that uses files, which are keyed by absolute path.
func newBuilder(t *testing.T, files map[string][]byte) *builder {
	t.Helper()
	dir := t.TempDir()
	replace := make(map[string]string)
	for path, text := range files {
		replace[path] = filepath.Join(dir, fmt.Sprint(len(replace), ".go"))
		require.NoError(t, os.WriteFile(replace[path], text, 0o600))
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replace})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "overlay.json"), overlay, 0o600))
	return &builder{dir: dir}
}

// binary returns the path of the test binary of pkg, and builds it on first use.
func (b *builder) binary(t *testing.T, pkg string) string {
	t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	path := filepath.Join(b.dir, pkg, "mutant.test")
	if _, err := os.Stat(path); err != nil {
		build := exec.Command("go", "test", "-c", "-vet=off", "-gcflags=./...=-dwarf=false", "-ldflags=-s",
			"-overlay", filepath.Join(b.dir, "overlay.json"), "-o", path, pkg)
		build.Dir = root
		out, err := build.CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	return path
}

// run runs tests of pkg with the named mutation, or with none if name is empty.
func (b *builder) run(t *testing.T, name, pkg string, args []string) (output string, err error) {
	t.Helper()
	cmd := exec.Command(b.binary(t, pkg), append([]string{"-test.timeout=10m", "-test.failfast"}, args...)...)
	cmd.Dir = filepath.Join(root, pkg)
	cmd.Env = append(os.Environ(), "PEERCACHE_TESTS=all", "PEERCACHE_MUTATION="+name)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// firstFailure returns the first failure message in a test's output, or the
// entire output if it finds none.
func firstFailure(output string) string {
	for line := range strings.Lines(output) {
		for _, marker := range []string{"* ", "\tError:", "panic: "} {
			if _, text, ok := strings.Cut(line, marker); ok {
				return strings.TrimSpace(text)
			}
		}
	}
	return strings.TrimSpace(output)
}
