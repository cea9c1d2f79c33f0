package script

import (
	"iter"
	"sort"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// tableInfo is the sandbox's record of a library or of a modified table.
type tableInfo struct {
	slots    int // array elements accounted for
	readOnly bool
}

// arrayIndex returns the array length that gopher-lua needs to store key, or 0
// if key is hashed. Arrays are dense, so skipped indexes occupy memory too.
func arrayIndex(key lua.LValue) int {
	if n, ok := key.(lua.LNumber); ok && n >= 1 && n < lua.LNumber(lua.MaxArrayIndex) && n == lua.LNumber(int(n)) {
		return int(n)
	}
	return 0
}

// store sets t[key] without metamethods and accounts for the growth of t.
func (r *run) store(t *lua.LTable, key, value lua.LValue) {
	r.step(1)
	if t.RawGet(key) == lua.LNil {
		info, known := r.tables[t]
		if !known {
			r.allocate(1, storageBytes)
		}
		if i := arrayIndex(key); i == 0 {
			r.allocate(1, entryBytes)
		} else if i > info.slots {
			r.allocate(i-info.slots, slotBytes)
			info.slots = i
		}
		r.tables[t] = info
	}
	r.RawSet(t, key, value)
}

// setIndex implements assignment to a field, including __newindex.
func (r *run) setIndex() int {
	object := r.Get(1)
	key := r.Get(2)
	value := r.Get(3)
	for range lua.MaxTableGetLoop {
		t, ok := object.(*lua.LTable)
		if !ok {
			r.failf("attempt to index a %s value", object.Type())
		}
		if r.tables[t].readOnly {
			r.failf(readOnlyMessage)
		}
		object = r.GetMetaField(t, "__newindex")
		if object == lua.LNil || t.RawGet(key) != lua.LNil {
			r.store(t, key, value)
			return 0
		}
		if object.Type() == lua.LTFunction {
			r.apply(object, t, key, value)
			return 0
		}
	}
	return r.failf("loop in settable")
}

// writableArg returns the first argument, which must be a modifiable table.
func (r *run) writableArg() *lua.LTable {
	t := r.CheckTable(1)
	if r.tables[t].readOnly {
		r.raise(lua.LString(readOnlyMessage))
	}
	return t
}

// entries iterates over t in the order of the Lua function pairs.
func (r *run) entries(t *lua.LTable) iter.Seq2[lua.LValue, lua.LValue] {
	return func(yield func(key, value lua.LValue) bool) {
		for key, value := t.Next(lua.LNil); key != lua.LNil && yield(key, value); key, value = t.Next(key) {
			r.step(1)
		}
	}
}

func (r *run) openTable() *lua.LTable {
	return r.newLibrary(library{
		"concat": (*run).tableConcat,
		"getn":   func(r *run) int { return r.results(lua.LNumber(r.CheckTable(1).Len())) },
		"insert": (*run).tableInsert,
		"maxn":   (*run).tableMaxN,
		"remove": (*run).tableRemove,
		"setn":   func(r *run) int { return r.failf("'setn' is obsolete") },
		"sort":   (*run).tableSort,
	}, "table.foreach", "table.foreachi")
}

func (r *run) tableConcat() int {
	t := r.CheckTable(1)
	separator := ""
	if r.Get(2) != lua.LNil {
		separator = r.stringArg(2)
	}
	var b strings.Builder
	for i, last := r.optionalInt(3, 1), r.optionalInt(4, t.Len()); i <= last; i++ {
		v := t.RawGet(lua.LNumber(i))
		if !lua.LVCanConvToString(v) {
			r.failf("invalid value (%s) at index %d in table for 'concat'", v.Type(), i)
		}
		r.write(&b, toString(v))
		if i < last {
			r.write(&b, separator)
		}
	}
	return r.results(lua.LString(b.String()))
}

func (r *run) tableInsert() int {
	t := r.writableArg()
	end := t.Len() + 1
	pos := end
	if r.GetTop() == 3 {
		pos = r.intArg(2)
	} else if r.GetTop() != 2 {
		r.failf("wrong number of arguments to 'insert'")
	}
	for i := end; i > pos; i-- {
		r.store(t, lua.LNumber(i), t.RawGet(lua.LNumber(i-1)))
	}
	r.store(t, lua.LNumber(pos), r.Get(-1))
	return 0
}

func (r *run) tableMaxN() int {
	var largest lua.LNumber
	for key := range r.entries(r.CheckTable(1)) {
		if n, ok := key.(lua.LNumber); ok {
			largest = max(largest, n)
		}
	}
	return r.results(largest)
}

func (r *run) tableRemove() int {
	t := r.writableArg()
	length := t.Len()
	pos := r.optionalInt(2, length)
	if pos < 1 || pos > length {
		return 0
	}
	r.step((length - pos) / bytesPerStep)
	return r.results(t.Remove(pos))
}

func (r *run) tableSort() int {
	t := r.writableArg()
	less := r.OptFunction(2, nil)
	r.allocate(t.Len(), slotBytes)
	values := make([]lua.LValue, t.Len())
	for i := range values {
		values[i] = t.RawGetInt(i + 1)
	}
	sort.Slice(values, func(i, j int) bool {
		r.step(1)
		if less == nil {
			return r.LessThan(values[i], values[j])
		}
		return lua.LVAsBool(r.apply(less, values[i], values[j]))
	})
	for i, v := range values {
		t.RawSetInt(i+1, v)
	}
	return 0
}
