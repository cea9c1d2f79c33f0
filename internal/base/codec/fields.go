package codec

import (
	"reflect"
	"slices"
	"strings"
)

// isExcluded reports whether the user has asked that a field not be stored.
func isExcluded(f reflect.StructField) bool { return f.Tag.Get("peercache") == "-" }

// isIgnored reports whether no codec has to preserve a field of the struct t,
// because it is excluded or holds no data.
func isIgnored(t reflect.Type, f reflect.StructField) bool {
	switch f.Name {
	case "_", "XXX_sizecache":
		return true
	case "state", "sizeCache", "XXX_lazyUnmarshalInfo":
		if hasMethod(t, "ProtoReflect") {
			return true
		}
	}
	return isExcluded(f) || isLock(f.Type) || f.Type.Size() == 0
}

func isLock(t reflect.Type) bool {
	switch indirect(t).String() {
	case "sync.Mutex", "sync.RWMutex", "sync.Once":
		return true
	}
	return false
}

// isHandle reports whether values of type t have a meaning only in the process
// that made them. A false positive would lose data, so isHandle returns false
// when in doubt.
func isHandle(t reflect.Type) bool {
	if t = indirect(t); hasElem(t) {
		t = indirect(t.Elem())
	}
	switch t.String() {
	case "context.Context", "log.Logger", "slog.Logger", "sync.Cond", "sync.WaitGroup":
		return true
	}
	if t.Kind() != reflect.Struct {
		return t.Kind() == reflect.Func || t.Kind() == reflect.Chan
	}
	// The config struct of ent has exported fields if dependencies are injected.
	if hasField(t, func(f reflect.StructField) bool { return f.Type.String() == "dialect.Driver" }) {
		return t.Name() == "config"
	}
	// A client such as sql.DB has a driver, callbacks and no visible data.
	return !hasField(t, isVisible) && !hasMarshalMethods(t) &&
		hasField(t, func(f reflect.StructField) bool { return f.Type.Kind() == reflect.Func }) &&
		hasField(t, func(f reflect.StructField) bool { return isMethodInterface(f.Type) })
}

// isVisible reports whether a field is exported or may promote exported fields.
func isVisible(f reflect.StructField) bool { return (f.IsExported() || f.Anonymous) && !isLock(f.Type) }

func hasField(t reflect.Type, match func(reflect.StructField) bool) bool {
	return t.Kind() == reflect.Struct && slices.ContainsFunc(slices.Collect(t.Fields()), match)
}

func hasElem(t reflect.Type) bool {
	k := t.Kind()
	return k == reflect.Pointer || k == reflect.Slice || k == reflect.Array || k == reflect.Map
}

func isMethodInterface(t reflect.Type) bool {
	return t.Kind() == reflect.Interface && t.NumMethod() > 0
}

// isTime reports whether t is time.Time or is defined as time.Time.
func isTime(t reflect.Type) bool { return t.Kind() == reflect.Struct && t.ConvertibleTo(timeType) }

// hasStandardInternals reports whether t is a struct with unexported fields that
// belong to the standard library, and so may change with the Go release.
func hasStandardInternals(t reflect.Type) bool {
	return hasField(t, func(f reflect.StructField) bool {
		// The absence of a dot proves nothing, because a module may be named "app".
		switch root, _, _ := strings.Cut(f.PkgPath, "/"); root {
		case "bufio", "bytes", "container", "crypto", "log", "math", "net", "os", "reflect", "regexp",
			"strings", "sync", "time", "unique", "weak":
			return true
		}
		return f.PkgPath == "database/sql"
	})
}

// reaches reports whether match is true for t or for a type that t contains.
func reaches(t reflect.Type, match func(reflect.Type) bool) bool {
	seen := make(map[reflect.Type]bool)
	var visit func(t reflect.Type) bool
	visit = func(t reflect.Type) bool {
		if seen[t] {
			return false
		}
		seen[t] = true
		return match(t) || hasElem(t) && visit(t.Elem()) || t.Kind() == reflect.Map && visit(t.Key()) ||
			hasField(t, func(f reflect.StructField) bool { return visit(f.Type) })
	}
	return visit(t)
}

// hidesBehindLock reports whether t has a lock and, at any depth, an exported field that
// is tagged json:"-". No round trip can show whether the marshal methods of t keep that
// field, because the private state of t cannot be read safely.
func hidesBehindLock(t reflect.Type) bool {
	seen := make(map[reflect.Type]bool)
	var hides func(reflect.Type) bool
	hides = func(t reflect.Type) bool {
		if seen[t] {
			return false
		}
		if seen[t] = true; hasElem(t) {
			return hides(t.Elem())
		}
		return hasField(t, func(f reflect.StructField) bool {
			return !isIgnored(t, f) && (f.IsExported() && f.Tag.Get("json") == "-" || hides(f.Type))
		})
	}
	return hasField(t, func(f reflect.StructField) bool { return isLock(f.Type) }) &&
		hasField(t, func(f reflect.StructField) bool { return !f.IsExported() && !isIgnored(t, f) && hides(f.Type) })
}
