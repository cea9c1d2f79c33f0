package arch_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// logCalls are the methods that log, with the place of the first attribute among their arguments. The
// one before it is the message, but for With.
var logCalls = map[string]int{
	"Debug": 1, "Info": 1, "Warn": 1, "Error": 1, "warn": 1, "DebugContext": 2, "InfoContext": 2, "WarnContext": 2, "ErrorContext": 2,
	"Log": 3, "With": 0,
}

// forwarders pass on the attributes that their callers give.
var forwarders = []string{"warn"}

// TestLogsSayOneWordForOneThing: the attributes of all log lines are those that docs/OPERATIONS.md
// explains, and all of these are used.
func TestLogsSayOneWordForOneThing(t *testing.T) {
	text, err := os.ReadFile(path.Join(root, "docs/OPERATIONS.md"))
	require.NoError(t, err)
	_, section, _ := strings.Cut(string(text), "\n## Logs\n")
	section, _, _ = strings.Cut(section, "\n## ")
	used := make(map[string]bool)
	for _, line := range regexp.MustCompile("(?m)^\\| (`[^|]+) \\|").FindAllStringSubmatch(section, -1) {
		for _, word := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(line[1], -1) {
			used[word[1]] = false
		}
	}
	require.NotEmpty(t, used)

	require.NoError(t, filepath.WalkDir(root, func(name string, entry fs.DirEntry, err error) error {
		if entry != nil && entry.IsDir() && (entry.Name() == "examples" || entry.Name() == "bench") {
			return filepath.SkipDir
		}
		if err != nil || path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") {
			return err
		}
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		takes := func(e ast.Expr) {
			word, ok := literal(e)
			_, known := used[word]
			if assert.True(t, ok && known, "%s: the attribute is none of those that docs/OPERATIONS.md explains: %q", files.Position(e.Pos()), word) {
				used[word] = true
			}
		}
		for _, decl := range file.Decls {
			f, ok := decl.(*ast.FuncDecl)
			if ok && slices.Contains(forwarders, f.Name.Name) {
				continue
			}
			ast.Inspect(decl, func(n ast.Node) bool {
				if call, ok := n.(*ast.CallExpr); ok {
					eachAttribute(t, files, call, takes)
				}
				return true
			})
		}
		return nil
	}))
	for word, is := range used {
		assert.True(t, is, "docs/OPERATIONS.md explains %q, which no log line has", word)
	}
}

// TestMessagesAreThere: the messages that docs/OPERATIONS.md explains are those of the product.
func TestMessagesAreThere(t *testing.T) {
	text, err := os.ReadFile(path.Join(root, "docs/OPERATIONS.md"))
	require.NoError(t, err)
	_, section, _ := strings.Cut(string(text), "\n## Messages, and what to do\n")
	section, _, _ = strings.Cut(section, "\n## ")
	var product strings.Builder
	require.NoError(t, filepath.WalkDir(root, func(name string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") {
			return err
		}
		b, err := os.ReadFile(name)
		product.Write(b)
		return err
	}))
	rows := regexp.MustCompile("(?m)^\\| (`[^|]+) \\|").FindAllStringSubmatch(section, -1)
	require.NotEmpty(t, rows)
	for _, row := range rows {
		for _, message := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(row[1], -1) {
			assert.True(t, strings.Contains(product.String(), message[1]), "%q: docs/OPERATIONS.md explains what nothing says", message[1])
		}
	}
}

// eachAttribute calls f with the key of each attribute that a call gives to a logger, or makes.
func eachAttribute(t *testing.T, files *token.FileSet, call *ast.CallExpr, f func(key ast.Expr)) {
	method, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return
	}
	if of, ok := method.X.(*ast.Ident); ok && of.Name == "slog" {
		if made := method.Sel.Name; slices.Contains([]string{"String", "Int", "Int64", "Uint64", "Bool", "Duration", "Time", "Any"}, made) {
			f(call.Args[0])
		} else if made == "Group" {
			eachPair(call.Args[1:], f)
		}
		return
	}
	first, logs := logCalls[method.Sel.Name]
	if !logs || len(call.Args) < max(first, 1) {
		return
	}
	if _, text := literal(call.Args[max(first, 1)-1]); !text { // http.Error, for one, or a message that is made
		return
	}
	require.False(t, call.Ellipsis.IsValid(), "%s: attributes are not to be read off here", files.Position(call.Pos()))
	eachPair(call.Args[first:], f)
}

func eachPair(args []ast.Expr, f func(key ast.Expr)) {
	for i := 0; i < len(args); i++ {
		if _, ok := literal(args[i]); !ok && isAttr(args[i]) {
			continue
		}
		f(args[i])
		i++ // its value
	}
}

// isAttr reports whether an argument is a whole attribute: a variable, or what a call returns.
func isAttr(e ast.Expr) bool {
	switch e.(type) {
	case *ast.Ident, *ast.CallExpr:
		return true
	default:
		return false
	}
}

// literal returns the text of a string, or of the first part of a sum that has one.
func literal(e ast.Expr) (string, bool) {
	switch e := e.(type) {
	case *ast.BasicLit:
		text, err := strconv.Unquote(e.Value)
		return text, err == nil && e.Kind == token.STRING
	case *ast.BinaryExpr:
		return literal(e.X)
	default:
		return "", false
	}
}
