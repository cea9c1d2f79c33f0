package script

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
	"github.com/yuin/gopher-lua/ast"
	"github.com/yuin/gopher-lua/parse"
)

const chunkName = "user_script"

// Bounds on compilation. The parser is not recursive, so it is enough to check
// the nesting of its output.
const (
	maxSourceBytes = 64 << 10
	maxSyntaxDepth = 200
	maxFunctions   = 500
	maxFields      = 8000 // of one table constructor
)

// Names of the global functions that rewritten code calls. They are not valid
// identifiers, so a script can neither use nor shadow them.
const (
	opConcat  = "(concat)"  // (a, b) returns a .. b
	opModulo  = "(modulo)"  // (a, b) returns a % b
	opSet     = "(set)"     // (t, k, v) performs t[k] = v
	opNumber  = "(number)"  // converts an operand that is a numeric string
	opTable   = "(table)"   // (t, bytes) accounts for a constructor and returns t
	opKey     = "(key)"     // accounts for a computed key in a constructor
	opValues  = "(values)"  // accounts for multiple values in a constructor
	opClosure = "(closure)" // accounts for a closure
)

// Compile compiles a script of at most 64 KiB. It does not retain source. The
// text of an error is a Redis error reply.
func Compile(source []byte) (*Script, error) {
	if len(source) > maxSourceBytes {
		return nil, &LimitError{fmt.Sprintf("script is longer than %d bytes", maxSourceBytes)}
	}
	code, access, err := parseShebang(source)
	if err != nil {
		return nil, err
	}
	proto, err := compile(code)
	if err == nil {
		return &Script{proto: proto, sha: sha1Hex(source), access: access}, nil
	}
	if _, ok := errors.AsType[*LimitError](err); ok {
		return nil, err
	}
	if e, ok := errors.AsType[*lua.CompileError](err); ok && strings.HasPrefix(e.Message, "register overflow") {
		return nil, exceeded("local variable") // rewritten code needs more than the original
	}
	text := " " + err.Error()
	if e, ok := errors.AsType[*parse.Error](err); ok {
		if e.Pos.Line == parse.EOF {
			e.Pos.Line = 1 + bytes.Count(source, []byte("\n"))
			e.Token = "<eof>"
		}
		text = fmt.Sprintf("%d: %s near '%.80s'", e.Pos.Line, e.Message, e.Token)
	}
	return nil, fmt.Errorf("ERR Error compiling script (new function): %s:%s", chunkName, singleLine(text))
}

func compile(source []byte) (proto *lua.FunctionProto, err error) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case error:
			err = p
		default:
			err = fmt.Errorf("%v", p)
		}
	}()
	chunk, err := parse.Parse(bytes.NewReader(source), chunkName)
	if err != nil {
		return nil, err
	}
	if proto, err = lua.Compile(new(rewriter).block(chunk), chunkName); err != nil {
		return nil, err
	}
	trim(proto)
	return proto, nil
}

// trim releases the compiler's spare capacity and disables the implicit "arg"
// table of Lua 5.0, which would be allocated without accounting.
func trim(proto *lua.FunctionProto) {
	proto.IsVarArg &^= lua.VarArgNeedsArg
	proto.Code = slices.Clone(proto.Code)
	proto.DbgSourcePositions = slices.Clone(proto.DbgSourcePositions)
	proto.DbgCalls = slices.Clone(proto.DbgCalls)
	for _, child := range proto.FunctionPrototypes {
		trim(child)
	}
}

// A rewriter inserts calls of the op functions into a syntax tree. It rejects a
// script by panicking with a message, or with a *LimitError if the script may
// be valid in Redis.
type rewriter struct {
	depth, functions int
}

func (w *rewriter) enter() {
	w.depth++
	if w.depth > maxSyntaxDepth {
		panic(&LimitError{"chunk has too many syntax levels"})
	}
}

func (w *rewriter) leave() { w.depth-- }

func (w *rewriter) block(stmts []ast.Stmt) (out []ast.Stmt) {
	w.enter()
	defer w.leave()
	for _, stmt := range stmts {
		switch s := stmt.(type) {
		case *ast.AssignStmt:
			stmt = assignAll(w.exprs(s.Lhs), w.exprs(s.Rhs))
		case *ast.LocalAssignStmt:
			if len(s.Names) == 1 && len(s.Exprs) == 1 {
				if f, ok := s.Exprs[0].(*ast.FunctionExpr); ok && s.LastLine() != 0 {
					// The parser sets LastLine for "local function f", but not
					// for "local f = function". The first form must not be
					// wrapped in opClosure, or f could not call itself.
					w.function(f)
					out = append(out, s, callStmt(opClosure, ident(s, s.Names[0])))
					continue
				}
			}
			w.exprs(s.Exprs)
		case *ast.FuncDefStmt:
			target := s.Name.Func
			if target == nil {
				target = &ast.AttrGetExpr{Object: s.Name.Receiver, Key: at(s, &ast.StringExpr{Value: s.Name.Method})}
				s.Func.ParList.Names = slices.Insert(s.Func.ParList.Names, 0, "self")
			}
			stmt = assignAll([]ast.Expr{w.expr(target)}, []ast.Expr{w.expr(s.Func)})
		case *ast.FuncCallStmt:
			s.Expr = w.expr(s.Expr)
		case *ast.DoBlockStmt:
			s.Stmts = w.block(s.Stmts)
		case *ast.WhileStmt:
			// The condition must not start with a jump either; see loopBody.
			// Any op function serves as a true value that is not a constant.
			s.Condition = at(s, &ast.LogicalOpExpr{Operator: "and", Lhs: ident(s, opSet), Rhs: w.expr(s.Condition)})
			s.Stmts = w.loopBody(s, s.Stmts)
		case *ast.RepeatStmt:
			s.Condition = w.expr(s.Condition)
			s.Stmts = w.loopBody(s, s.Stmts)
		case *ast.IfStmt:
			s.Condition = w.expr(s.Condition)
			s.Then = w.block(s.Then)
			s.Else = w.block(s.Else)
		case *ast.NumberForStmt:
			s.Init = w.operand(s.Init)
			s.Limit = w.operand(s.Limit)
			s.Step = w.operand(s.Step)
			s.Stmts = w.loopBody(s, s.Stmts)
		case *ast.GenericForStmt:
			stmt = w.genericFor(s)
		case *ast.ReturnStmt:
			w.exprs(s.Exprs)
		case *ast.GotoStmt, *ast.LabelStmt:
			panic("goto is not part of Lua 5.1")
		}
		out = append(out, stmt)
	}
	return out
}

// loopBody rewrites the body of a loop, and avoids two bugs in gopher-lua's
// compiler:
//
//  1. A backward jump to another jump gets a wrong target. A constant condition
//     and break compile to jumps, so the body starts with a declaration.
//  2. break closes the upvalues of nested blocks only if a closure captures a
//     variable of the body itself. An unreachable closure ensures that.
func (w *rewriter) loopBody(loop ast.Stmt, body []ast.Stmt) []ast.Stmt {
	const name = "(loop)"
	prefix := []ast.Stmt{at(loop, &ast.LocalAssignStmt{Names: []string{name}})}
	before := w.functions
	body = w.block(body)
	if w.functions > before {
		returns := func(e ast.Expr) []ast.Stmt { return []ast.Stmt{at(loop, &ast.ReturnStmt{Exprs: []ast.Expr{e}})} }
		closure := at(loop, &ast.FunctionExpr{ParList: &ast.ParList{}, Stmts: returns(ident(loop, name))})
		w.function(closure)
		prefix = append(prefix, at(loop, &ast.IfStmt{Condition: at(loop, &ast.FalseExpr{}), Then: returns(closure)}))
	}
	return append(prefix, body...)
}

// genericFor evaluates the expressions of a for-in loop into three temporary
// variables. gopher-lua would adjust them to the number of loop variables.
func (w *rewriter) genericFor(s *ast.GenericForStmt) ast.Stmt {
	locals := at(s, &ast.LocalAssignStmt{Names: []string{"(next)", "(state)", "(start)"}, Exprs: w.exprs(s.Exprs)})
	s.Exprs = nil
	s.Stmts = w.loopBody(s, s.Stmts)
	for _, name := range locals.Names {
		s.Exprs = append(s.Exprs, ident(s, name))
	}
	return at(s, &ast.DoBlockStmt{Stmts: []ast.Stmt{locals, s}})
}

// exprs rewrites a list in place and returns it.
func (w *rewriter) exprs(list []ast.Expr) []ast.Expr {
	for i, e := range list {
		list[i] = w.expr(e)
	}
	return list
}

func (w *rewriter) expr(expr ast.Expr) ast.Expr {
	w.enter()
	defer w.leave()
	switch e := expr.(type) {
	case *ast.NumberExpr:
		n, ok := parseNumber(e.Value)
		if !ok {
			panic("malformed number")
		}
		e.Value = strconv.FormatFloat(n, 'g', -1, 64)
	case *ast.AttrGetExpr:
		e.Object = w.expr(e.Object)
		e.Key = w.expr(e.Key)
	case *ast.FuncCallExpr:
		e.Func = w.expr(e.Func)
		e.Receiver = w.expr(e.Receiver)
		e.Args = w.exprs(e.Args)
	case *ast.LogicalOpExpr:
		e.Lhs = w.expr(e.Lhs)
		e.Rhs = w.expr(e.Rhs)
	case *ast.RelationalOpExpr:
		e.Lhs = w.expr(e.Lhs)
		e.Rhs = w.expr(e.Rhs)
	case *ast.ArithmeticOpExpr:
		if e.Operator == "%" {
			return callExpr(opModulo, w.expr(e.Lhs), w.expr(e.Rhs))
		}
		e.Lhs = w.operand(e.Lhs)
		e.Rhs = w.operand(e.Rhs)
	case *ast.UnaryMinusOpExpr:
		e.Expr = w.operand(e.Expr)
	case *ast.UnaryNotOpExpr:
		e.Expr = w.expr(e.Expr)
	case *ast.UnaryLenOpExpr:
		e.Expr = w.expr(e.Expr)
	case *ast.StringConcatOpExpr:
		return callExpr(opConcat, w.expr(e.Lhs), w.expr(e.Rhs))
	case *ast.TableExpr:
		return w.table(e)
	case *ast.FunctionExpr:
		w.function(e)
		return callExpr(opClosure, e)
	}
	return expr
}

// operand rewrites an expression that is used as a number. gopher-lua would
// read the string "010" as octal, and refuse strings as the bounds of a loop.
func (w *rewriter) operand(e ast.Expr) ast.Expr {
	switch e.(type) {
	case nil, *ast.NumberExpr, *ast.ArithmeticOpExpr, *ast.UnaryMinusOpExpr, *ast.UnaryLenOpExpr:
		return w.expr(e)
	}
	return callExpr(opNumber, w.expr(e))
}

func (w *rewriter) function(f *ast.FunctionExpr) {
	w.functions++
	if w.functions > maxFunctions {
		panic(&LimitError{"script has too many functions"})
	}
	f.Stmts = w.block(f.Stmts)
}

func (w *rewriter) table(t *ast.TableExpr) ast.Expr {
	if len(t.Fields) > maxFields {
		panic(&LimitError{"table constructor has too many fields"})
	}
	size := objectBytes
	items := 0
	for i, f := range t.Fields {
		f.Key = w.expr(f.Key)
		f.Value = w.expr(f.Value)
		expands := i == len(t.Fields)-1 && isMultiValued(f.Value)
		if items > 0 && items%lua.FieldsPerFlush == 0 && (expands || f.Key != nil) {
			// gopher-lua stores list items in batches of 50, and would
			// overwrite the preceding batch in this case.
			panic(&LimitError{"a keyed field or final call after a multiple of 50 list items is not supported; " +
				"assign it in a separate statement"})
		}
		if f.Key == nil {
			items++
			size += slotBytes
			if expands {
				values := callExpr(opValues, f.Value)
				values.AdjustRet = false
				f.Value = values
			}
			continue
		}
		size += 3 * entryBytes // the first entry also creates two maps
		if _, ok := f.Key.(*ast.StringExpr); !ok {
			f.Key = callExpr(opKey, f.Key)
		}
		// Truncate a call or "..." to one value. A keyed field never expands,
		// even if it is the last field.
		switch v := f.Value.(type) {
		case *ast.FuncCallExpr:
			v.AdjustRet = true
		case *ast.Comma3Expr:
			v.AdjustRet = true
		}
	}
	return callExpr(opTable, t, at(t, &ast.NumberExpr{Value: strconv.Itoa(size)}))
}

func isMultiValued(e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.FuncCallExpr:
		return !e.AdjustRet
	case *ast.Comma3Expr:
		return !e.AdjustRet
	}
	return false
}

// assignAll splits a multiple assignment into single assignments, which run
// after all operands have been evaluated into temporary variables. Even a
// single variable needs a temporary, because gopher-lua may overwrite it while
// it still evaluates the right-hand side.
func assignAll(targets, values []ast.Expr) ast.Stmt {
	first := targets[0]
	if _, isField := first.(*ast.AttrGetExpr); isField && len(targets) == 1 && len(values) == 1 {
		return assign(first, values[0])
	}
	locals := at(first, &ast.LocalAssignStmt{})
	temporary := func() ast.Expr {
		name := "(" + strconv.Itoa(len(locals.Names)) + ")"
		locals.Names = append(locals.Names, name)
		return ident(first, name)
	}
	for _, target := range targets {
		if field, ok := target.(*ast.AttrGetExpr); ok {
			locals.Exprs = append(locals.Exprs, field.Object, field.Key)
			field.Object = temporary()
			field.Key = temporary()
		}
	}
	locals.Exprs = append(locals.Exprs, values...)
	stmts := []ast.Stmt{locals}
	for _, target := range targets {
		stmts = append(stmts, assign(target, temporary()))
	}
	slices.Reverse(stmts[1:]) // Lua assigns from right to left
	return at(first, &ast.DoBlockStmt{Stmts: stmts})
}

func assign(target, value ast.Expr) ast.Stmt {
	if field, ok := target.(*ast.AttrGetExpr); ok {
		return callStmt(opSet, field.Object, field.Key, value)
	}
	return at(target, &ast.AssignStmt{Lhs: []ast.Expr{target}, Rhs: []ast.Expr{value}})
}

func callStmt(op string, args ...ast.Expr) ast.Stmt {
	return at(args[0], &ast.FuncCallStmt{Expr: callExpr(op, args...)})
}

func callExpr(op string, args ...ast.Expr) *ast.FuncCallExpr {
	return at(args[0], &ast.FuncCallExpr{Func: ident(args[0], op), Args: args, AdjustRet: true})
}

func ident(pos ast.PositionHolder, name string) ast.Expr {
	return at(pos, &ast.IdentExpr{Value: name})
}

// at gives node the line number of pos.
func at[T ast.PositionHolder](pos ast.PositionHolder, node T) T {
	node.SetLine(pos.Line())
	node.SetLastLine(pos.Line())
	return node
}

// operators returns the functions that rewritten code calls.
func operators() library {
	return library{
		opConcat: (*run).concat,
		opModulo: (*run).modulo,
		opSet:    (*run).setIndex,
		opNumber: func(r *run) int {
			if r.Get(1).Type() == lua.LTString {
				if n, ok := r.toNumber(r.Get(1)); ok {
					return r.results(lua.LNumber(n))
				}
			}
			return r.results(r.Get(1))
		},
		opTable: func(r *run) int {
			r.allocate(1, r.intArg(2))
			return r.results(r.Get(1))
		},
		opKey: func(r *run) int {
			r.allocate(arrayIndex(r.Get(1)), slotBytes)
			return r.results(r.Get(1))
		},
		opValues: func(r *run) int {
			r.allocate(max(r.GetTop(), 16), slotBytes) // arrays have a minimum capacity
			return r.GetTop()
		},
		opClosure: func(r *run) int {
			r.allocate(1, objectBytes+slotBytes*len(r.CheckFunction(1).Upvalues))
			return 1
		},
	}
}

func (r *run) concat() int {
	left := r.Get(1)
	right := r.Get(2)
	if lua.LVCanConvToString(left) && lua.LVCanConvToString(right) {
		var b strings.Builder
		r.write(&b, toString(left), toString(right))
		return r.results(lua.LString(b.String()))
	}
	for _, v := range []lua.LValue{left, right} {
		if method := r.GetMetaField(v, "__concat"); method != lua.LNil {
			return r.results(r.apply(method, left, right))
		}
	}
	if lua.LVCanConvToString(left) {
		left = right
	}
	return r.failf("attempt to concatenate a %s value", left.Type())
}
