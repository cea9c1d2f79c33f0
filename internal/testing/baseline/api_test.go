package baseline

import (
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
)

const (
	root       = "../../.."
	rootModule = "github.com/peercache/peercache"
)

// TestAPIChangesAreInTheChangelog compares the exported API of the released modules
// with the baseline. The changelog must name each incompatible change.
func TestAPIChangesAreInTheChangelog(t *testing.T) {
	long.Scale(t)
	external.Require(t, "bash")
	released := Checkout(t)
	changelog, err := os.ReadFile(filepath.Join(root, "CHANGELOG.md"))
	require.NoError(t, err)
	notes, _, found := strings.Cut(string(changelog), "\n## ["+Version+"]")
	require.True(t, found, "CHANGELOG.md has no section for %s", Version)

	apidiff := run(t, root, "go", "tool", "-n", "-modfile=.ci/tools.mod", "apidiff")
	modules := strings.Fields(run(t, released, "bash", ".ci/release", "list"))
	require.NotEmpty(t, modules)
	for _, dir := range modules {
		module := path.Join(rootModule, dir)
		old := filepath.Join(t.TempDir(), "api")
		run(t, filepath.Join(released, dir), apidiff, "-m", "-w", old, module)
		report := run(t, filepath.Join(root, dir), apidiff, "-m", "-incompatible", old, module)
		for change := range strings.Lines(report) {
			name := changedName(change)
			assert.True(t, isUnsupported(change) || mentions(notes, name),
				"%s has an incompatible change, and CHANGELOG.md must name `%s` with its upgrade step:\n%s",
				module, name, change)
		}
	}
}

// run runs a command in dir, and returns its standard output.
func run(t *testing.T, dir string, command ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Dir = dir
	cmd.Env = append(cmd.Environ(), "GOFLAGS="+os.Getenv("GOFLAGS")+" -trimpath")
	cmd.Stderr = &stderr
	output, err := cmd.Output()
	require.NoError(t, err, "%s\n%s", cmd, &stderr)
	return strings.TrimSpace(string(output))
}

var (
	// decoration matches the parts of apidiff's names that a changelog leaves out:
	// the package's path, type parameters, and the punctuation of a receiver.
	decoration  = regexp.MustCompile(`\S*/\w+\.|\[.*?\]|[(*)]|,.*`)
	unsupported = regexp.MustCompile(`^- (\.|package ` + rootModule + `)/(examples|test)[/:]`)
)

// changedName returns the name of the object or package in a line of apidiff's report.
func changedName(change string) string {
	subject, _, _ := strings.Cut(strings.TrimPrefix(change, "- "), ": ")
	if pkg, ok := strings.CutPrefix(subject, "package "); ok {
		return path.Base(pkg)
	}
	return decoration.ReplaceAllString(subject, "")
}

// isUnsupported reports whether a change is in a package that is not for import.
func isUnsupported(change string) bool { return unsupported.MatchString(change) }

// mentions reports whether the Markdown text has name as code, with or without its package.
func mentions(text, name string) bool {
	return regexp.MustCompile("`([a-z/]+[./])?" + regexp.QuoteMeta(name) + "`").MatchString(text)
}

func TestChangedName(t *testing.T) {
	for change, want := range map[string]string{
		"- Config.Weight: changed from int to uint":                 "Config.Weight",
		"- (*Cache[V]).Touch: removed":                              "Cache.Touch",
		"- ./lru.(*Cache[K, V]).Len: removed":                       "Cache.Len",
		"- ./peercachetest/memnet.New: removed":                     "New",
		"- Stats: old is comparable, new is not":                    "Stats",
		"- ./lock.(*Lock).Token, method set of *Lock: removed":      "Lock.Token",
		"- package github.com/peercache/peercache/tracing: removed": "tracing",
	} {
		assert.Equal(t, want, changedName(change))
		assert.False(t, isUnsupported(change), change)
	}
	assert.True(t, isUnsupported("- ./examples/testing.New: removed"))
	assert.True(t, isUnsupported("- package github.com/peercache/peercache/test: removed"))
}

func TestMentions(t *testing.T) {
	const text = "`Options.Clone` and `lru.New` are gone. Touch no Config."
	for name, want := range map[string]bool{
		"Options.Clone": true, "New": true,
		"Options": false, "Clone": false, "Options.Clon": false, "Touch": false,
	} {
		assert.Equal(t, want, mentions(text, name), name)
	}
}
