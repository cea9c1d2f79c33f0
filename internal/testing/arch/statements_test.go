package arch_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	hiddenStep = "move this step to its own line; the header of an if or switch may only " +
		"declare a variable that it tests, or assign and test err or ok"
	mixedOperators     = "put parentheses around this && expression, because it is an operand of ||"
	parallelAssignment = "assign these values on separate lines; only a swap, or the header of a " +
		"for loop, may assign several values at once"
)

// TestOneStepPerLine checks the statements of all Go files that are not
// generated, whatever their module and build constraints.
func TestOneStepPerLine(t *testing.T) {
	for _, name := range filesWithExtension(t, ".go") {
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, name, nil, parser.ParseComments|parser.SkipObjectResolution)
		require.NoError(t, err)
		if ast.IsGenerated(file) {
			continue
		}
		checkStatements(file, func(n ast.Node, advice string) {
			t.Errorf("%s: %s", fset.Position(n.Pos()), advice)
		})
	}
}

// TestStatementRules shows which statements TestOneStepPerLine accepts.
func TestStatementRules(t *testing.T) {
	const accepted = ""
	for _, c := range []struct{ statement, want string }{
		{"if err := f(); err != nil {}", accepted},
		{"if v, ok := m[k]; ok {}", accepted},
		{"if n := f(); a {} else if n > 0 {}", accepted},
		{"if err = f(); err != nil {}", accepted},
		{"if s.v, ok = m[k]; !ok {}", accepted},
		{"switch n := f(); n {}", accepted},
		{"switch n := f(); { case n > 0: }", accepted},
		{"switch v := f(); v.(type) {}", accepted},
		{"for i++; i < n; i++ {}", accepted},
		{"_ = a || (b && c)", accepted},
		{"_ = (a || b) && c", accepted},
		{"a, b = f()", accepted},
		{"s[i], s[j] = s[j], s[i]", accepted},
		{"a, b = b, a+b", accepted},
		{"for i, j := 0, n; i < j; i, j = i+1, j-1 {}", accepted},

		{"if count++; count > 1 {}", hiddenStep},
		{"if close(c); done {}", hiddenStep},
		{"if c <- v; done {}", hiddenStep},
		{"if n = f(); n > 0 {}", hiddenStep},
		{"if n += 2; n > 0 {}", hiddenStep},
		{"if r.err = f(); r.err != nil {}", hiddenStep},
		{"if n, err = f(); n == 0 {}", hiddenStep},
		{"if n := f(); s.n > 0 { use(n) }", hiddenStep},
		{"if a {} else if f(); b {}", hiddenStep},
		{"switch f(); {}", hiddenStep},
		{"switch n := f(); { case a: use(n) }", hiddenStep},
		{"switch f(); v.(type) {}", hiddenStep},
		{"_ = a || b && c", mixedOperators},
		{"f(a && b || c)", mixedOperators},
		{"a, b := f(), g()", parallelAssignment},
		{"var a, b = f(), g()", parallelAssignment},
		{"a, b = a+1, b+1", parallelAssignment},
		{"old, s.v = s.v, nil", parallelAssignment},
		{"a, b, c = b, a, 0", parallelAssignment},
		{"if a, b := f(), g(); a < b {}", parallelAssignment},
	} {
		source := "package p; func _() { " + c.statement + " }"
		file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution)
		require.NoError(t, err)
		var got string
		checkStatements(file, func(_ ast.Node, advice string) { got += advice })
		assert.Equal(t, c.want, got, c.statement)
	}
}

// checkStatements calls report for each statement whose header hides a step,
// for each parallel assignment that is not a swap, and for each && expression
// that needs parentheses.
func checkStatements(file *ast.File, report func(n ast.Node, advice string)) {
	inLoopHeader := make(map[ast.Stmt]bool)
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.ForStmt:
			inLoopHeader[n.Init] = true
			inLoopHeader[n.Post] = true
		case *ast.AssignStmt:
			if len(n.Rhs) > 1 && !inLoopHeader[n] && !isSwap(n) {
				report(n, parallelAssignment)
			}
		case *ast.GenDecl:
			for _, spec := range n.Specs {
				if n.Tok == token.VAR && len(spec.(*ast.ValueSpec).Values) > 1 {
					report(spec, parallelAssignment)
				}
			}
		}
		step, tests := splitHeader(n)
		if step != nil && !belongsInHeader(step, tests) {
			report(n, hiddenStep)
		}
		if or, ok := n.(*ast.BinaryExpr); ok && or.Op == token.LOR {
			for _, operand := range []ast.Expr{or.X, or.Y} {
				if and, ok := operand.(*ast.BinaryExpr); ok && and.Op == token.LAND {
					report(and, mixedOperators)
				}
			}
		}
		return true
	})
}

// isSwap reports whether each target of a parallel assignment is part of the
// value of another target.
func isSwap(assignment *ast.AssignStmt) bool {
	for i, target := range assignment.Lhs {
		isRead := false
		for j, value := range assignment.Rhs {
			ast.Inspect(value, func(n ast.Node) bool {
				part, ok := n.(ast.Expr)
				isRead = isRead || (ok && j != i && types.ExprString(part) == types.ExprString(target))
				return !isRead
			})
		}
		if !isRead {
			return false
		}
	}
	return true
}

// splitHeader returns the initial statement of an if or switch, and the
// conditions, tag and case expressions that follow it. The step is nil if n has
// no initial statement or is another kind of node.
func splitHeader(n ast.Node) (step ast.Stmt, tests []ast.Node) {
	switch n := n.(type) {
	case *ast.IfStmt:
		for branch := n; branch != nil; branch, _ = branch.Else.(*ast.IfStmt) {
			tests = append(tests, branch.Cond)
		}
		return n.Init, tests
	case *ast.SwitchStmt:
		if n.Tag != nil {
			tests = append(tests, n.Tag)
		}
		for _, clause := range n.Body.List {
			for _, e := range clause.(*ast.CaseClause).List {
				tests = append(tests, e)
			}
		}
		return n.Init, tests
	case *ast.TypeSwitchStmt:
		return n.Init, []ast.Node{n.Assign}
	}
	return nil, nil
}

// belongsInHeader reports whether one of the tests uses a variable that step
// declares, or an err or ok that step assigns.
func belongsInHeader(step ast.Stmt, tests []ast.Node) bool {
	assignment, ok := step.(*ast.AssignStmt)
	if !ok {
		return false
	}
	for _, target := range assignment.Lhs {
		variable, ok := target.(*ast.Ident)
		if !ok {
			continue
		}
		isStatus := assignment.Tok == token.ASSIGN && (variable.Name == "err" || variable.Name == "ok")
		isTested := slices.ContainsFunc(tests, func(test ast.Node) bool { return mentions(test, variable.Name) })
		if isTested && (assignment.Tok == token.DEFINE || isStatus) {
			return true
		}
	}
	return false
}

// mentions reports whether n contains the identifier name, other than after the
// dot of a selector.
func mentions(n ast.Node, name string) bool {
	found := false
	ast.Inspect(n, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.SelectorExpr:
			found = found || mentions(n.X, name)
			return false
		case *ast.Ident:
			found = found || n.Name == name
		}
		return !found
	})
	return found
}
