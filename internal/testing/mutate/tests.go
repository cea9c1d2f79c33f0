package mutate

import (
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"strings"
)

// A testIndex finds the files that declare tests. It reads each package once.
type testIndex struct {
	module fs.FS
	byDir  map[string][]declaration
}

// A declaration is a test or fuzz target in a file.
type declaration struct{ name, file string }

func newTestIndex(module fs.FS) testIndex { return testIndex{module, make(map[string][]declaration)} }

// filesOf returns the files that declare the tests that t names. It returns an
// error if there are none.
func (x testIndex) filesOf(t Test) (files []string, err error) {
	topLevel, _, _ := strings.Cut(t.Pattern, "/")
	pattern, err := regexp.Compile(topLevel)
	if err != nil {
		return nil, err
	}
	if x.byDir[t.Dir] == nil {
		if x.byDir[t.Dir], err = x.read(t.Dir); err != nil {
			return nil, err
		}
	}
	for _, d := range x.byDir[t.Dir] {
		if pattern.MatchString(d.name) {
			files = append(files, d.file)
		}
	}
	if files == nil {
		return nil, fmt.Errorf("no test in %s matches %s", t.Dir, topLevel)
	}
	return files, nil
}

var testFunc = regexp.MustCompile(`\nfunc ((?:Test|Fuzz)\w*)`)

// read returns the declarations of the package in dir.
func (x testIndex) read(dir string) (found []declaration, err error) {
	files, err := fs.Glob(x.module, path.Join(dir, "*_test.go"))
	if err != nil {
		return nil, err
	}
	for _, file := range files {
		text, err := fs.ReadFile(x.module, file)
		if err != nil {
			return nil, err
		}
		for _, match := range testFunc.FindAllSubmatch(text, -1) {
			found = append(found, declaration{string(match[1]), file})
		}
	}
	return found, nil
}
