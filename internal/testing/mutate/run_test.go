package mutate

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

var selectors = flag.String("mutate", "",
	`run the mutations of these space-separated paths; "." selects all of them`)

const root = "../../.."

var module = os.DirFS(root)

// loadAll returns the mutations of the whole module.
func loadAll(t *testing.T) []*Mutation {
	t.Helper()
	all, err := Load(module)
	require.NoError(t, err)
	require.NotEmpty(t, all)
	return all
}

// name returns the package and the rule of m.
func (m *Mutation) name() string { return strings.TrimSuffix(m.File, dataFile) + m.Rule }

// mutatedFiles returns the contents of the files that m edits, keyed by absolute path.
func mutatedFiles(t *testing.T, m *Mutation) map[string][]byte {
	t.Helper()
	relative, err := m.Apply(module)
	require.NoError(t, err)
	files := make(map[string][]byte)
	for name, text := range relative {
		path, err := filepath.Abs(filepath.Join(root, name))
		require.NoError(t, err)
		files[path] = text
	}
	return files
}

// TestMutations removes each protocol rule in turn and checks that the
// corresponding test fails. It also checks that the test passes without the
// mutation.
//
// A build takes much longer than most tests. All mutations that change only
// function bodies are therefore compiled into the same binaries, and an
// environment variable selects the mutation (Untch et al., "Mutation Analysis
// Using Mutant Schemata", 1993).
func TestMutations(t *testing.T) {
	if *selectors == "" {
		t.Skip("slow test; select mutations with -mutate")
	}
	selected, err := Select(module, loadAll(t), strings.Fields(*selectors)...)
	require.NoError(t, err)
	require.NotEmpty(t, selected, "no mutation belongs to %s", *selectors)
	var branches []branch
	builders := make(map[*Mutation]*builder)
	for _, m := range selected {
		if b, ok := branchesOf(t, m); ok {
			branches = append(branches, b...)
		} else {
			builders[m] = newBuilder(t, mutatedFiles(t, m))
		}
	}
	shared := newBuilder(t, insertBranches(t, branches))

	var checked sync.Map // tests that have been run without a mutation
	for _, m := range selected {
		t.Run(m.name(), func(t *testing.T) {
			t.Parallel()
			output, err := cmp.Or(builders[m], shared).run(t, m.name(), m.Test)
			require.Error(t, err, "%s: mutation was not detected:\n%s", m.Position(), output)
			require.Regexp(t, `--- FAIL|panic: |fatal error: `, output,
				"%s: test binary exited with an error, but no test failed", m.Position())
			t.Log("detected:", firstFailure(output))
			if _, done := checked.LoadOrStore(fmt.Sprint(m.Test), true); !done {
				output, err = shared.run(t, "", m.Test)
				require.NoError(t, err, "%s: test also fails without the mutation:\n%s", m.Position(), output)
			}
		})
	}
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
		build := exec.Command("go", "test", "-c", "-vet=off", "-ldflags=-s",
			"-overlay", filepath.Join(b.dir, "overlay.json"), "-o", path, pkg)
		build.Dir = root
		out, err := build.CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	return path
}

// run runs a test with the named mutation, or with none if name is empty.
func (b *builder) run(t *testing.T, name string, test Test) (output string, err error) {
	t.Helper()
	args := append([]string{"-test.timeout=10m", "-test.failfast", "-test.run=" + test.Pattern}, test.Flags...)
	cmd := exec.Command(b.binary(t, "./"+test.Dir), args...)
	cmd.Dir = filepath.Join(root, test.Dir)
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
