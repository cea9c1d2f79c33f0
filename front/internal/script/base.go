package script

import (
	"errors"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

func baseLibrary() library {
	return library{
		"assert":       (*run).assert,
		"error":        (*run).baseError,
		"getmetatable": func(r *run) int { return r.results(r.GetMetatable(r.CheckAny(1))) },
		"ipairs":       func(r *run) int { return r.iterator((*run).nextIndex, lua.LNumber(0)) },
		"next":         (*run).next,
		"pairs":        func(r *run) int { return r.iterator((*run).next, lua.LNil) },
		"pcall":        (*run).pcall,
		"rawequal":     func(r *run) int { return r.results(lua.LBool(r.CheckAny(1) == r.CheckAny(2))) },
		"rawget":       func(r *run) int { return r.results(r.CheckTable(1).RawGet(r.CheckAny(2))) },
		"rawset": func(r *run) int {
			r.store(r.writableArg(), r.CheckAny(2), r.CheckAny(3))
			return r.results(r.Get(1))
		},
		"select":       (*run).baseSelect,
		"setmetatable": (*run).baseSetMetatable,
		"tonumber":     (*run).baseToNumber,
		"tostring":     (*run).baseToString,
		"type":         func(r *run) int { return r.results(lua.LString(r.CheckAny(1).Type().String())) },
		"unpack":       (*run).unpack,
		"xpcall":       (*run).xpcall,
	}
}

func (r *run) assert() int {
	if lua.LVIsFalse(r.CheckAny(1)) {
		r.failf("%s", r.OptString(2, "assertion failed!"))
	}
	return r.GetTop()
}

func (r *run) baseError() int {
	v := r.Get(1)
	if level := r.optionalInt(2, 1); level > 0 && lua.LVCanConvToString(v) {
		v = lua.LString(r.position(level) + toString(v))
	}
	return r.raise(v)
}

// protect calls the first value on the stack with the remaining values as
// arguments. On success it replaces the stack with true and the results, and
// returns nil. Otherwise it returns the Lua error.
//
// The call runs in a separate interpreter, because on an error gopher-lua
// closes the upvalues of all active functions, including functions outside the
// pcall.
func (r *run) protect() lua.LValue {
	if r.pcallDepth == maxPcallDepth {
		r.abort(exceeded("pcall depth"))
	}
	if len(r.pcallStates) == r.pcallDepth {
		state := r.newState()
		state.Env = r.Env
		state.SetMetatable(lua.LString(""), r.stringMeta)
		r.pcallStates = append(r.pcallStates, state)
	}
	outer := r.LState
	inner := r.pcallStates[r.pcallDepth]
	inner.SetTop(0)
	outer.XMoveTo(inner, outer.GetTop())
	r.LState = inner
	r.pcallDepth++
	err := inner.PCall(inner.GetTop()-1, lua.MultRet, nil)
	r.pcallDepth--
	r.LState = outer
	if err == nil {
		outer.Push(lua.LTrue)
		inner.XMoveTo(outer, inner.GetTop())
		return nil
	}
	failure, ok := errors.AsType[*lua.ApiError](err)
	if r.err != nil || !ok || failure.Type == lua.ApiErrorPanic {
		panic(err) // not a Lua error; execute recovers it
	}
	r.checkOverflow(failure.Object)
	r.step(100) // unwinding is slow
	r.allocate(len(lua.LVAsString(failure.Object))+len(failure.StackTrace), 1)
	return failure.Object
}

func (r *run) pcall() int {
	r.CheckAny(1)
	failure := r.protect()
	if failure == nil {
		return r.GetTop()
	}
	// Redis unwraps error replies in pcall, but not in xpcall.
	if t, ok := failure.(*lua.LTable); ok && lua.LVCanConvToString(t.RawGetString("err")) {
		failure = t.RawGetString("err")
	}
	return r.results(lua.LFalse, failure)
}

func (r *run) xpcall() int {
	handler := r.CheckAny(2)
	r.SetTop(1)
	failure := r.protect()
	if failure == nil {
		return r.GetTop()
	}
	r.results(handler, failure)
	if r.protect() != nil {
		return r.results(lua.LFalse, lua.LString("error in error handling"))
	}
	return r.results(lua.LFalse, r.Get(2))
}

func (r *run) iterator(next builtin, start lua.LValue) int {
	return r.results(r.function(next), r.CheckTable(1), start)
}

func (r *run) next() int {
	t := r.CheckTable(1)
	previous := r.Get(2)
	key, value := t.Next(previous)
	if arrayIndex(previous) > 0 && arrayIndex(key) == 0 {
		// If table.remove has shrunk the array below previous, gopher-lua skips
		// the first hashed key. Continue from the current end of the array.
		previous = lua.LNil
		if length := t.Len(); length > 0 {
			previous = lua.LNumber(length)
		}
		key, value = t.Next(previous)
	}
	if key != lua.LNil {
		return r.results(key, value)
	}
	return r.results(lua.LNil)
}

func (r *run) nextIndex() int {
	i := r.intArg(2) + 1
	if value := r.CheckTable(1).RawGetInt(i); value != lua.LNil {
		return r.results(lua.LNumber(i), value)
	}
	return 0
}

func (r *run) baseSelect() int {
	if r.Get(1) == lua.LString("#") {
		return r.results(lua.LNumber(r.GetTop() - 1))
	}
	i := r.intArg(1)
	if i < 0 {
		i += r.GetTop()
	}
	if i < 1 {
		r.argError(1, "index out of range")
	}
	return max(r.GetTop()-i, 0)
}

func (r *run) baseSetMetatable() int {
	t := r.writableArg()
	r.CheckTypes(2, lua.LTNil, lua.LTTable)
	if r.GetMetaField(t, "__metatable") != lua.LNil {
		r.failf("cannot change a protected metatable")
	}
	t.Metatable = r.Get(2)
	return r.results(t)
}

func (r *run) baseToNumber() int {
	base := r.optionalInt(2, 10)
	if base < 2 || base > 36 {
		r.argError(2, "base out of range")
	}
	n, ok := r.toNumber(r.CheckAny(1))
	if base != 10 {
		digits := strings.Trim(r.stringArg(1), whitespace)
		if base == 16 {
			digits = strings.TrimPrefix(strings.TrimPrefix(digits, "0x"), "0X")
		}
		u, err := strconv.ParseUint(digits, base, 64)
		n = float64(u)
		ok = !errors.Is(err, strconv.ErrSyntax)
	}
	if !ok {
		return r.results(lua.LNil)
	}
	return r.results(lua.LNumber(n))
}

func (r *run) baseToString() int {
	v := r.CheckAny(1)
	if method := r.GetMetaField(v, "__tostring"); method != lua.LNil {
		return r.results(r.apply(method, v))
	}
	return r.results(lua.LString(toString(v)))
}

func (r *run) unpack() int {
	t := r.CheckTable(1)
	first := r.optionalInt(2, 1)
	last := r.optionalInt(3, t.Len())
	if last-first >= maxResults {
		r.failf("too many results to unpack")
	}
	for i := first; i <= last; i++ {
		r.step(1)
		r.Push(t.RawGet(lua.LNumber(i)))
	}
	return max(last-first+1, 0)
}
