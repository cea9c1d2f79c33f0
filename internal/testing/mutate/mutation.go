package mutate

import (
	"fmt"
	"io/fs"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// A Mutation removes one protocol rule from the code. All of its paths are
// relative to the module root, and use slashes.
type Mutation struct {
	File  string // data file that defines the mutation
	Line  int    // line of File that states the rule
	Rule  string
	Test  Test
	Edits []Edit
}

// A Test names the tests that must detect a mutation.
type Test struct {
	Dir     string   // directory of the package
	Pattern string   // value of -test.run
	Flags   []string // further flags of the test binary
}

// An Edit replaces a piece of source text.
type Edit struct {
	File     string
	Old, New []string // lines without indentation
}

// Position returns the place where m is defined, as FILE:LINE.
func (m *Mutation) Position() string { return fmt.Sprint(m.File, ":", m.Line) }

// IsEquivalent reports whether other makes the same edits as m, and has the same test.
func (m *Mutation) IsEquivalent(other *Mutation) bool {
	return reflect.DeepEqual(m.Test, other.Test) && reflect.DeepEqual(m.Edits, other.Edits)
}

// Apply returns the mutated contents of the files that m edits, keyed by path.
// It does not change module, which holds the source files.
func (m *Mutation) Apply(module fs.FS) (map[string][]byte, error) {
	files := make(map[string][]byte)
	for _, e := range m.Edits {
		text, ok := files[e.File]
		if !ok {
			var err error
			if text, err = fs.ReadFile(module, e.File); err != nil {
				return nil, fmt.Errorf("%s: %w", m.Position(), err)
			}
		}
		old := strings.Join(e.Old, "\n")
		pattern := strings.ReplaceAll(regexp.QuoteMeta(old), "\n", `\n\t*`)
		found := regexp.MustCompile(pattern).FindAllIndex(text, -1)
		if len(found) != 1 {
			return nil, fmt.Errorf("%s: %s has this text %d times instead of once:\n%s",
				m.Position(), e.File, len(found), old)
		}
		files[e.File] = slices.Concat(text[:found[0][0]], []byte(strings.Join(e.New, "\n")), text[found[0][1]:])
	}
	return files, nil
}

// Select returns the mutations that any of the selectors names. A selector is
// the [Mutation.Position] of one mutation, or the path of a file or a directory
// tree. A path names the mutations that edit it, are defined in it, or whose test
// is declared in it.
func Select(module fs.FS, all []*Mutation, selectors ...string) ([]*Mutation, error) {
	tests := newTestIndex(module)
	var selected []*Mutation
	for _, m := range all {
		files, err := tests.filesOf(m.Test)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", m.Position(), err)
		}
		files = append(files, m.File, m.Position())
		for _, e := range m.Edits {
			files = append(files, e.File)
		}
		if slices.ContainsFunc(selectors, func(s string) bool { return containsAny(path.Clean(s), files) }) {
			selected = append(selected, m)
		}
	}
	return selected, nil
}

// containsAny reports whether one of the files is tree itself or lies below it.
func containsAny(tree string, files []string) bool {
	return slices.ContainsFunc(files, func(file string) bool {
		return tree == "." || strings.HasPrefix(file+"/", tree+"/")
	})
}
