package mutate

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"
)

// dataFile is the path of a package's mutations, relative to the package.
const dataFile = "testdata/mutations.txt"

// IsDataFile reports whether a path is that of a package's mutations.
func IsDataFile(name string) bool { return strings.HasSuffix("/"+name, "/"+dataFile) }

// Load returns the mutations of all packages of a module.
func Load(module fs.FS) (all []*Mutation, err error) {
	err = fs.WalkDir(module, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case entry.IsDir() && (strings.HasPrefix(entry.Name(), ".") || entry.Name() == "node_modules"):
			return fs.SkipDir
		case !IsDataFile(name):
			return nil
		}
		text, err := fs.ReadFile(module, name)
		if err != nil {
			return err
		}
		mutations, err := Parse(name, string(text))
		all = append(all, mutations...)
		return err
	})
	return all, err
}

// keywordsAfter lists the keywords that may follow each keyword. The empty
// keyword stands for the start and the end of the file.
var keywordsAfter = map[string][]string{
	"":     {"rule", ""},
	"rule": {"test"},
	"test": {"file"},
	"file": {"-"},
	"-":    {"-", "+", "file", "rule", ""},
	"+":    {"+", "file", "rule", ""},
}

// Parse returns the mutations in text, which is the contents of the data file at
// the given path.
func Parse(file, text string) ([]*Mutation, error) {
	p := dataParser{file: file}
	for line := range strings.Lines(text) {
		p.line++
		line = strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		if err := p.add(cutKeyword(line)); err != nil {
			return nil, fmt.Errorf("%s:%d: %w", file, p.line, err)
		}
	}
	if next := keywordsAfter[p.previous]; !slices.Contains(next, "") {
		return nil, fmt.Errorf("%s:%d: the file ends before a %q line", file, p.line, next[0])
	}
	return p.mutations, nil
}

// cutKeyword splits a line after its keyword. A sign needs no space after it.
func cutKeyword(line string) (keyword, rest string) {
	end := strings.IndexAny(line+" ", " \t")
	if line[0] == '-' || line[0] == '+' {
		end = 1
	}
	return line[:end], strings.TrimSpace(line[end:])
}

// A dataParser reads one data file.
type dataParser struct {
	file      string
	line      int
	previous  string // keyword of the previous line
	mutations []*Mutation
}

// add parses one line.
func (p *dataParser) add(keyword, rest string) error {
	if next := keywordsAfter[p.previous]; !slices.Contains(next, keyword) {
		return fmt.Errorf("got %q, want a %q line", keyword, next[0])
	}
	p.previous = keyword
	if keyword == "rule" {
		if slices.ContainsFunc(p.mutations, func(m *Mutation) bool { return m.Rule == rest }) {
			return errors.New("the file already has this rule")
		}
		p.mutations = append(p.mutations, &Mutation{File: p.file, Line: p.line, Rule: rest})
		return nil
	}
	m := p.mutations[len(p.mutations)-1]
	last := len(m.Edits) - 1
	switch keyword {
	case "test":
		words := strings.Fields(rest)
		if len(words) < 2 {
			return errors.New("want a directory and a pattern")
		}
		m.Test = Test{Dir: path.Clean(words[0]), Pattern: words[1], Flags: words[2:]}
	case "file":
		m.Edits = append(m.Edits, Edit{File: path.Join(strings.TrimSuffix(p.file, dataFile), rest)})
	case "-":
		m.Edits[last].Old = append(m.Edits[last].Old, rest)
	case "+":
		m.Edits[last].New = append(m.Edits[last].New, rest)
	}
	return nil
}
