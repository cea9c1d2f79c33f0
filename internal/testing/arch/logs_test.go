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

// logCalls maps each logging method to the index of its first attribute
// argument. The preceding argument is the message, except for With, which has
// none.
var logCalls = map[string]int{
	"Debug":        1,
	"Info":         1,
	"Warn":         1,
	"Error":        1,
	"warn":         1,
	"DebugContext": 2,
	"InfoContext":  2,
	"WarnContext":  2,
	"ErrorContext": 2,
	"Log":          3,
	"With":         0,
}

// forwarders lists the helper functions that pass their callers' attributes to
// a logger. Their bodies are not checked.
var forwarders = []string{"warn"}

// TestLogAttributesAreDocumented checks that the log attribute keys used in the
// code are exactly the keys listed in docs/MONITORING.md.
func TestLogAttributesAreDocumented(t *testing.T) {
	text, err := os.ReadFile(path.Join(root, "docs/MONITORING.md"))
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
		// The programs in these directories have logs of their own.
		if entry != nil && entry.IsDir() && slices.Contains([]string{"examples", "bench", "chaos"}, entry.Name()) {
			return filepath.SkipDir
		}
		if err != nil || path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") {
			return err
		}
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		checkKey := func(e ast.Expr) {
			word, ok := literal(e)
			_, known := used[word]
			if assert.True(
				t,
				ok && known,
				"%s: log attribute is not documented in docs/MONITORING.md: %q",
				fset.Position(e.Pos()),
				word,
			) {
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
					eachAttribute(t, fset, call, checkKey)
				}
				return true
			})
		}
		return nil
	}))
	for word, isUsed := range used {
		assert.True(t, isUsed, "docs/MONITORING.md documents unused log attribute %q", word)
	}
}

// TestDocumentedMessagesExist checks that every message explained in
// docs/TROUBLESHOOTING.md appears in the source code.
func TestDocumentedMessagesExist(t *testing.T) {
	text, err := os.ReadFile(path.Join(root, "docs/TROUBLESHOOTING.md"))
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
			assert.True(
				t,
				strings.Contains(product.String(), message[1]),
				"%q: docs/TROUBLESHOOTING.md documents a message that is not in the code",
				message[1],
			)
		}
	}
}

// eachAttribute calls f with the key of each attribute that call passes to a
// logger or constructs with package slog.
func eachAttribute(t *testing.T, fset *token.FileSet, call *ast.CallExpr, f func(key ast.Expr)) {
	method, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return
	}
	if pkg, ok := method.X.(*ast.Ident); ok && pkg.Name == "slog" {
		if constructor := method.Sel.Name; slices.Contains(
			[]string{"String", "Int", "Int64", "Uint64", "Bool", "Duration", "Time", "Any"},
			constructor,
		) {
			f(call.Args[0])
		} else if constructor == "Group" {
			eachPair(call.Args[1:], f)
		}
		return
	}
	first, logs := logCalls[method.Sel.Name]
	if !logs || len(call.Args) < max(first, 1) {
		return
	}
	// Skip calls without a literal message, such as http.Error.
	if _, text := literal(call.Args[max(first, 1)-1]); !text {
		return
	}
	require.False(
		t,
		call.Ellipsis.IsValid(),
		"%s: cannot check log attributes passed as a variadic slice",
		fset.Position(call.Pos()),
	)
	eachPair(call.Args[first:], f)
}

func eachPair(args []ast.Expr, f func(key ast.Expr)) {
	for i := 0; i < len(args); i++ {
		if _, ok := literal(args[i]); !ok && isAttr(args[i]) {
			continue
		}
		f(args[i])
		i++ // skip the attribute's value
	}
}

// isAttr reports whether e may be a complete slog.Attr rather than a key.
// Variables and function calls are assumed to be attributes.
func isAttr(e ast.Expr) bool {
	switch e.(type) {
	case *ast.Ident, *ast.CallExpr:
		return true
	default:
		return false
	}
}

// literal returns the value of a string literal, or of the leftmost operand of
// a concatenation. It returns false if that expression is not a string literal.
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
