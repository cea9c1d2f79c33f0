package script

import (
	"fmt"
	"math"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

const readOnlyMessage = "Attempt to modify a readonly table"

// A builtin is a Lua function written in Go. It finds its arguments on the
// stack, pushes its results and returns their number.
type builtin func(*run) int

// A library is a set of named functions.
type library map[string]builtin

// openGlobals sets up the environment. A global variable is created on first
// use, because building every library costs more than a typical script does.
func (r *run) openGlobals() {
	globals := map[string]lua.LValue{}
	lookup := func(name string) lua.LValue {
		if globals[name] == nil {
			globals[name] = r.newGlobal(name)
		}
		return globals[name]
	}
	r.Env.Metatable = r.newLibrary(library{
		"__index":    func(r *run) int { return r.results(lookup(r.stringArg(2))) },
		"__newindex": func(r *run) int { return r.failf(readOnlyMessage) },
	})
	for name, f := range operators() {
		r.Env.RawSetString(name, r.function(f))
	}
	r.stringMeta = r.newLibrary(library{
		"__index": func(r *run) int { return r.results(r.GetTable(lookup("string"), r.Get(2))) },
	})
	r.SetMetatable(lua.LString(""), r.stringMeta)
}

func (r *run) newGlobal(name string) lua.LValue {
	switch name {
	case "KEYS":
		return r.stringList(r.keys)
	case "ARGV":
		return r.stringList(r.args)
	case "redis":
		return r.openRedis()
	case "string":
		return r.openString()
	case "table":
		return r.openTable()
	case "math":
		return r.openMath()
	case "bit":
		return r.openBit()
	case "cjson":
		return r.openJSON()
	case "cmsgpack", "struct", "coroutine", "load", "loadstring", "collectgarbage", "gcinfo":
		r.abort(unsupported(name))
	case "_VERSION":
		return lua.LString(lua.LuaVersion)
	case "_G":
		proxy := r.newLibrary(nil) // hides the operators
		proxy.Metatable = r.Env.Metatable
		return proxy
	}
	f := baseLibrary()[name]
	if f == nil {
		r.failf("Script attempted to access nonexistent global variable '%.200s'", name)
	}
	return r.function(f)
}

// newLibrary returns a read-only table of the given functions. The missing
// functions, named as in "table.foreach", abort the run when called.
func (r *run) newLibrary(functions library, missing ...string) *lua.LTable {
	t := r.CreateTable(0, len(functions)+len(missing))
	for name, f := range functions {
		t.RawSetString(name, r.function(f))
	}
	for _, name := range missing {
		_, field, _ := strings.Cut(name, ".")
		t.RawSetString(field, r.function(func(r *run) int {
			r.abort(unsupported(name))
			return 0
		}))
	}
	r.tables[t] = tableInfo{readOnly: true}
	return t
}

func (r *run) function(f builtin) *lua.LFunction {
	r.allocate(1, objectBytes)
	return r.NewFunction(func(*lua.LState) int {
		r.step(r.GetTop())
		return f(r)
	})
}

// results pushes values and returns their number.
func (r *run) results(values ...lua.LValue) int {
	for _, v := range values {
		r.Push(v)
	}
	return len(values)
}

// apply calls f and returns its first result.
func (r *run) apply(f lua.LValue, args ...lua.LValue) lua.LValue {
	r.Push(f)
	r.Call(r.results(args...), 1)
	result := r.Get(-1)
	r.Pop(1)
	return result
}

// position returns the prefix for an error message at a level of the call
// stack, or "" if no Lua function runs at that level.
func (r *run) position(level int) string {
	if where := r.Where(level); strings.HasPrefix(where, chunkName) {
		return where + " "
	}
	return ""
}

// raise raises v as a Lua error. Like failf and argError it does not return;
// the result type lets a builtin use it in a return statement.
func (r *run) raise(v lua.LValue) int {
	r.raised = v
	r.Error(v, 0)
	return 0
}

// failf raises an error message that starts with the caller's position.
func (r *run) failf(format string, args ...any) int {
	return r.raise(lua.LString(r.position(1) + fmt.Sprintf(format, args...)))
}

func (r *run) argError(i int, problem string) int {
	name := "?"
	if frame, ok := r.GetStack(0); ok {
		if _, err := r.GetInfo("n", frame, lua.LNil); err == nil && r.position(1) != "" {
			name = frame.Name
		}
	}
	return r.failf("bad argument #%d to '%s' (%s)", i, name, problem)
}

func (r *run) stringArg(i int) string {
	if !lua.LVCanConvToString(r.Get(i)) {
		r.argError(i, "string expected, got "+r.Get(i).Type().String())
	}
	return toString(r.Get(i))
}

func (r *run) numberArg(i int) float64 {
	n, ok := r.toNumber(r.Get(i))
	if !ok {
		r.argError(i, "number expected, got "+r.Get(i).Type().String())
	}
	return n
}

// intArg returns an integer argument, clamped so that the sum or difference of
// two arguments cannot overflow.
func (r *run) intArg(i int) int {
	const bound = min(math.MaxInt/4, 1<<53)
	return int(max(-bound, toInt64(min(r.numberArg(i), bound))))
}

func (r *run) optionalInt(i, fallback int) int {
	if r.Get(i) == lua.LNil {
		return fallback
	}
	return r.intArg(i)
}
