package arch_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var socketCode = regexp.MustCompile(`^(syscall|unix|windows)\.(WSA)?E` +
	`((CONN|ADDR|NET|HOST)[A-Z]+|PIPE|NOTCONN|SHUTDOWN|TIMEDOUT|AFNOSUPPORT|[MN]FILE|NOBUFS|NOMEM)$`)

// TestSocketErrorsArePortable checks that no module compares an error with a
// code such as syscall.ECONNREFUSED, which a real socket never returns on
// Windows. The in-memory network is exempt, because it has no real sockets.
func TestSocketErrorsArePortable(t *testing.T) {
	for _, name := range filesWithExtension(t, ".go") {
		if dir := filepath.Base(filepath.Dir(name)); dir == "sockerr" || dir == "memnet" {
			continue
		}
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for _, code := range comparedSocketCodes(file) {
			t.Errorf("%s: use package sockerr instead of %s", fset.Position(code.Pos()), types.ExprString(code))
		}
	}
}

func TestSocketErrorRules(t *testing.T) {
	for statement, want := range map[string]int{
		"errors.Is(err, syscall.ECONNREFUSED)":           1,
		"require.ErrorIs(t, err, syscall.EADDRINUSE)":    1,
		"_ = err == unix.EPIPE":                          1,
		"switch err { case syscall.EMFILE: }":            1,
		"slices.Contains([]error{syscall.EPIPE}, err)":   1,
		"errors.Is(err, syscall.ENOSPC)":                 0,
		"return syscall.EPIPE":                           0,
		"return &net.OpError{Err: syscall.ECONNREFUSED}": 0,
		`return fmt.Errorf("x: %w", syscall.ECONNRESET)`: 0,
	} {
		file, err := parser.ParseFile(token.NewFileSet(), "", "package p; func _() { "+statement+" }", 0)
		require.NoError(t, err)
		assert.Len(t, comparedSocketCodes(file), want, statement)
	}
}

// comparedSocketCodes returns all uses of socket error codes, except for the uses
// that construct an error, as a fake connection does.
func comparedSocketCodes(file *ast.File) (codes []ast.Expr) {
	var made []ast.Expr
	for n := range ast.Preorder(file) {
		switch n := n.(type) {
		case *ast.ReturnStmt:
			made = append(made, n.Results...)
		case *ast.KeyValueExpr:
			made = append(made, n.Value)
		case *ast.CallExpr:
			if f, ok := n.Fun.(*ast.SelectorExpr); ok && f.Sel.Name == "Errorf" {
				made = append(made, n.Args...)
			}
		case *ast.SelectorExpr:
			if socketCode.MatchString(types.ExprString(n)) && !slices.Contains(made, ast.Expr(n)) {
				codes = append(codes, n)
			}
		}
	}
	return codes
}
