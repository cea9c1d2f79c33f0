package main

import (
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/peercache/peercache/internal/testing/mutate"
)

// A change is the difference between the working tree and a commit.
type change struct {
	files        []string           // added, modified and deleted files
	oldMutations []*mutate.Mutation // all mutations of the commit
}

// checks returns the sorted lines that the command prints. repo is the working tree.
func (c change) checks(repo fs.FS) (checks []string, err error) {
	t, err := readTable(repo)
	if err != nil {
		return nil, err
	}
	var selectors []string
	for _, file := range c.files {
		if mutate.IsDataFile(file) {
			continue // Only its new and edited mutations run.
		}
		selectors = append(selectors, mutationSelector(file))
		if dir, ok := testDirOf(repo, file); ok {
			checks = append(checks, testsOf(repo, dir))
		}
		r, _ := t.find(file)
		for _, topic := range r.topics {
			checks = append(checks, testsOf(repo, topicDir(topic)))
		}
		for _, stage := range r.stages {
			checks = append(checks, "stage "+stage)
		}
	}
	mutations, err := c.mutations(repo, selectors)
	if err != nil {
		return nil, err
	}
	for _, m := range mutations {
		checks = append(checks, "mutation "+m.Position())
	}
	slices.Sort(checks)
	return slices.Compact(checks), nil
}

// mutationSelector returns the path whose mutations a change of file needs. The checkers of
// the simulation are not in the file that declares its test, so a test tool counts as a whole.
func mutationSelector(file string) string {
	if strings.HasPrefix(file, "internal/testing/") {
		return path.Dir(file)
	}
	return file
}

// mutations returns the mutations of the files, and the new and edited mutations.
func (c change) mutations(repo fs.FS, files []string) ([]*mutate.Mutation, error) {
	all, err := mutate.Load(repo)
	if err != nil {
		return nil, err
	}
	selected, err := mutate.Select(repo, all, files...)
	for _, m := range all {
		if !slices.ContainsFunc(c.oldMutations, m.IsEquivalent) {
			selected = append(selected, m)
		}
	}
	return selected, err
}

// testDirOf returns the directory of the package or nested module that a file belongs to. It
// returns false for documentation, for the settings in the root, and if there is nothing to test.
func testDirOf(repo fs.FS, file string) (dir string, ok bool) {
	dir = path.Dir(file)
	if owner, _, found := strings.Cut("/"+file, "/testdata/"); found {
		dir = path.Join(".", owner)
	} else if path.Ext(file) == ".md" || (dir == "." && path.Ext(file) != ".go") {
		return "", false
	}
	return dir, moduleOf(repo, dir) != "." || exists(repo, path.Join(dir, "*_test.go"))
}

// testsOf returns the check that runs the tests in a directory. A nested module is small,
// so all of its tests run.
func testsOf(repo fs.FS, dir string) string {
	if module := moduleOf(repo, dir); module != "." {
		return "module ./" + module
	}
	return strings.TrimSuffix("package ./"+dir, "/.")
}

// moduleOf returns the directory of the module that contains dir.
func moduleOf(repo fs.FS, dir string) string {
	for dir != "." && !exists(repo, path.Join(dir, "go.mod")) {
		dir = path.Dir(dir)
	}
	return dir
}

// exists reports whether a file matches the pattern.
func exists(repo fs.FS, pattern string) bool {
	found, _ := fs.Glob(repo, pattern)
	return len(found) > 0
}
