package main

import (
	"io/fs"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var thisRepo = os.DirFS("../../..")

// TestTableHasEveryPackage covers the nested modules too.
func TestTableHasEveryPackage(t *testing.T) {
	table, err := readTable(thisRepo)
	require.NoError(t, err)
	require.NoError(t, fs.WalkDir(thisRepo, ".", func(file string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil || file == ".":
			return err
		case entry.IsDir() && (strings.HasPrefix(entry.Name(), ".") || entry.Name() == "node_modules"):
			return fs.SkipDir
		case path.Ext(file) == ".go":
			_, found := table.find(file)
			assert.True(t, found, "%s has no row for %s", tableFile, file)
		}
		return nil
	}))
}

func TestTableNamesOnlyWhatExists(t *testing.T) {
	table, err := readTable(thisRepo)
	require.NoError(t, err)
	script, err := fs.ReadFile(thisRepo, ".ci/run")
	require.NoError(t, err)
	for _, r := range table {
		for _, pattern := range r.paths {
			assert.True(t, exists(thisRepo, pattern), "no file matches %s", pattern)
		}
		for _, topic := range r.topics {
			assert.True(t, exists(thisRepo, path.Join(topicDir(topic), "*_test.go")), "unknown topic %s", topic)
		}
		for _, stage := range r.stages {
			assert.True(t, strings.Contains(string(script), "\nstage_"+stage+"() "), "unknown stage %s", stage)
		}
	}
}
