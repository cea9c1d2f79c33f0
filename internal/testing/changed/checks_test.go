package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
)

const (
	firstRule  = "rule first\ntest test/sums TestSum\nfile sum.go\n- a\n"
	secondRule = "rule second\ntest lib TestLimit\nfile limit.go\n- b\n"
	thirdRule  = "rule third\ntest internal/testing/sim TestSeeds\nfile old.go\n- c\n"
)

// newRepo enters a new repository with one commit, which has the tag "base".
func newRepo(t *testing.T) {
	external.Require(t, "git")
	t.Chdir(t.TempDir())
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	for file, text := range map[string]string{
		tableFile:                        "# A comment.\nlib/*_test.go | |\nlib | sums | process\nmod | | api\n",
		"README.md":                      "",
		"root_test.go":                   "",
		"lib/sum.go":                     "a",
		"lib/limit.go":                   "b",
		"lib/limit_test.go":              "\nfunc TestLimit(",
		"lib/testdata/mutations.txt":     firstRule + secondRule + thirdRule,
		"mod/go.mod":                     "",
		"mod/sub/sub.go":                 "",
		"other/other_test.go":            "other",
		"internal/testing/sim/a_test.go": "\nfunc TestSeeds(",
		"test/sums/sum_test.go":          "\nfunc TestSum(",
	} {
		write(t, file, text)
	}
	runGit(t, "init", "--quiet")
	commit(t)
	runGit(t, "tag", "base")
}

func write(t *testing.T, file, text string) {
	require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o755))
	require.NoError(t, os.WriteFile(file, []byte(text), 0o644))
}

func runGit(t *testing.T, args ...string) {
	_, err := git(args...)
	require.NoError(t, err)
}

func commit(t *testing.T) {
	runGit(t, "add", "--all")
	runGit(t, "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "--quiet", "--message=change")
}

func requireChecks(t *testing.T, base, want string) {
	t.Helper()
	c, err := changeSince(base)
	require.NoError(t, err)
	checks, err := c.checks(os.DirFS("."))
	require.NoError(t, err)
	require.Equal(t, want, strings.Join(checks, "; "))
}

func TestChecksOfOneFile(t *testing.T) {
	const mutation = "mutation lib/testdata/mutations.txt:"
	for _, c := range []struct{ file, text, want string }{
		{"lib/sum.go", "a2", mutation + "1; package ./lib; package ./test/sums; stage process"},
		{"lib/new file.go", "", "package ./lib; package ./test/sums; stage process"},
		{"lib/limit_test.go", "\nfunc TestLimit( ", mutation + "5; package ./lib"},
		{"test/sums/sum_test.go", "\nfunc TestSum( ", mutation + "1; package ./test/sums"},
		{"other/testdata/deep/x.go", "", "package ./other"},
		{"mod/sub/sub.go", "x", "module ./mod; stage api"},
		{"mod/go.mod", "x", "module ./mod; stage api"},
		{"root.go", "x", "package ."},
		{"untested/main.go", "", ""},
		{"internal/testing/sim/check.go", "", mutation + "9; package ./internal/testing/sim"},
		{"README.md", "x", ""},
		{"lib/testdata/mutations.txt", secondRule + firstRule, ""},
		{"lib/testdata/mutations.txt", firstRule + secondRule + "+ c", mutation + "5"},
	} {
		t.Run(c.file, func(t *testing.T) {
			newRepo(t)
			write(t, c.file, c.text)
			requireChecks(t, "base", c.want)
			commit(t)
			requireChecks(t, "base", c.want)
			requireChecks(t, "HEAD", "")
		})
	}
}

func TestChecksOfMovedPackage(t *testing.T) {
	newRepo(t)
	runGit(t, "mv", "other", "moved")
	requireChecks(t, "base", "package ./moved")
}

func TestLaterCommitsOfBaseAreNoChange(t *testing.T) {
	newRepo(t)
	write(t, "root.go", "x")
	commit(t)
	runGit(t, "tag", "later")
	runGit(t, "checkout", "--quiet", "base")
	requireChecks(t, "later", "")
}

func TestUnknownBase(t *testing.T) {
	newRepo(t)
	_, err := changeSince("origin/main")
	require.ErrorContains(t, err, "BASE must be the commit on which the change builds")
}
