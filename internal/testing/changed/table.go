package main

import (
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"
)

// tableFile holds the table, and describes its format.
const tableFile = ".ci/changed.txt"

// A table maps files to the topics and stages that cover them.
type table []row

type row struct{ paths, topics, stages []string }

func readTable(repo fs.FS) (t table, err error) {
	text, err := fs.ReadFile(repo, tableFile)
	if err != nil {
		return nil, err
	}
	for i, line := range strings.Split(string(text), "\n") {
		line = strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		columns := strings.Split(line, "|")
		if len(columns) != 3 {
			return nil, fmt.Errorf("%s:%d: want PATHS | TOPICS | STAGES", tableFile, i+1)
		}
		t = append(t, row{strings.Fields(columns[0]), strings.Fields(columns[1]), strings.Fields(columns[2])})
	}
	return t, nil
}

// find returns the first row that matches a file.
func (t table) find(file string) (r row, found bool) {
	for _, r := range t {
		if slices.ContainsFunc(r.paths, func(pattern string) bool { return matches(pattern, file) }) {
			return r, true
		}
	}
	return row{}, false
}

// topicDir returns the directory that an entry in the column of topics names.
func topicDir(topic string) string {
	if dir, ok := strings.CutPrefix(topic, "./"); ok {
		return dir
	}
	return path.Join("test", topic)
}

// matches reports whether a pattern matches a file or a directory above it.
func matches(pattern, file string) bool {
	for ; file != "."; file = path.Dir(file) {
		if ok, _ := path.Match(pattern, file); ok {
			return true
		}
	}
	return false
}
