package codec

import (
	"errors"
	"reflect"
	"strings"
	"sync"
)

// This file tells plain data from live state. State is live if a lock or a sync.Once guards
// it, or if it depends on a function, a channel or a client of this process. A copy of live
// state would not work in another process, and reading it is unsafe: iterating over a map
// while another goroutine writes it ends the program. A value with live state is therefore
// stored by its marshal methods, or refused.

var (
	errGuarded = errors.New("it is private state that a lock or sync.Once guards")
	errClient  = errors.New("it is a client, because it holds an http.Client")
	errNotData = errors.New("it is not plain data")
)

// A reach says how a part of a value is reached from the root.
type reach uint8

const (
	public  reach = iota // through exported fields only
	private              // through an unexported field
	shared               // through an unexported field, and then a pointer, slice or map
)

// field returns the reach of the field f of a struct with the reach r.
func (r reach) field(f reflect.StructField) reach {
	if isPrivate(f) {
		return max(r, private)
	}
	return r
}

// elem returns the reach of the elements or the target of a t with the reach r.
func (r reach) elem(t reflect.Type) reach {
	if r == private && t.Kind() != reflect.Array {
		return shared
	}
	return r
}

// isPrivate reports whether f is unexported, and is not a struct that is embedded by value.
func isPrivate(f reflect.StructField) bool {
	return !f.IsExported() && (!f.Anonymous || f.Type.Kind() != reflect.Struct)
}

// whyLive returns the reason why no field of the struct t may be read, or nil.
func whyLive(t reflect.Type, r reach) error {
	holdsClient := func(f reflect.StructField) bool { return !isExcluded(f) && isHTTPClient(indirect(f.Type)) }
	sharesLock := func(f reflect.StructField) bool { return f.Type.Kind() == reflect.Pointer && isLock(f.Type) }
	containsLock := func(f reflect.StructField) bool { return !isIgnored(t, f) && !isHandle(f.Type) && hasLock(f.Type) }
	switch {
	case isLock(t):
		return nil
	case hasField(t, holdsClient):
		return errClient
	case hasLock(t) && (r == shared || isOpaque(t)),
		r == shared && hasField(t, containsLock),
		r == private && hasField(t, sharesLock):
		return errGuarded
	}
	return nil
}

// whyFieldLive returns the reason why the field f must be zero, or nil.
// locked says whether the struct that declares f has a lock, or is embedded in a locked
// struct of the same package.
func whyFieldLive(f reflect.StructField, locked bool) error {
	switch {
	case f.Type == onceType:
		return errGuarded // Its function would run again on the results of the first run.
	case !isPrivate(f) || isLock(f.Type):
		return nil
	case isActive(f.Type):
		return errNotData
	case locked:
		return errGuarded
	}
	return nil
}

var onceType = reflect.TypeFor[sync.Once]()

// isMutex reports whether t is, or is defined as, sync.Mutex or sync.RWMutex.
func isMutex(t reflect.Type) bool {
	return t.ConvertibleTo(reflect.TypeFor[sync.Mutex]()) || t.ConvertibleTo(reflect.TypeFor[sync.RWMutex]())
}

// isLock reports whether t consists of nothing but locks. A sync.Once counts as a lock.
func isLock(t reflect.Type) bool {
	isBasic := func(t reflect.Type) bool { return isMutex(t) || t == onceType || t == reflect.TypeFor[sync.Locker]() }
	if t.Size() == 0 {
		return false
	}
	t = elemOrSelf(t)
	isData := func(f reflect.StructField) bool { return f.Name != "_" && !isBasic(indirect(f.Type)) }
	wrapsLocks := !hasField(t, isData) && hasField(t, func(f reflect.StructField) bool { return f.Name != "_" })
	return isBasic(t) || wrapsLocks
}

// hasLock reports whether t is a struct that has a lock, possibly in an embedded struct.
func hasLock(t reflect.Type) bool {
	return t.Kind() == reflect.Struct && reaches(t, isEmbedded, func(t reflect.Type) bool {
		return hasField(t, func(f reflect.StructField) bool { return isLock(f.Type) })
	})
}

// isEmbedded reports whether f is an embedded struct that is not dropped.
func isEmbedded(f reflect.StructField) bool {
	return f.Anonymous && indirect(f.Type).Kind() == reflect.Struct && !isExcluded(f) && !isHandle(f.Type)
}

// isActive reports whether values of type t, or their elements, refer to code or goroutines.
func isActive(t reflect.Type) bool {
	t = elemOrSelf(t)
	return t.Kind() == reflect.Func || t.Kind() == reflect.Chan ||
		t == reflect.TypeFor[sync.Cond]() || t == reflect.TypeFor[sync.WaitGroup]()
}

// isHandle reports whether t is a context, a logger or a connection pool. An unexported field
// of such a type is dropped. A false positive would lose data, so isHandle returns false when
// in doubt.
func isHandle(t reflect.Type) bool {
	t = elemOrSelf(t)
	switch t.String() {
	case "context.Context", "log.Logger", "slog.Logger", "sql.DB":
		return true
	}
	// The config struct of ent has exported fields if dependencies are injected.
	if hasField(t, func(f reflect.StructField) bool { return f.Type.String() == "dialect.Driver" }) {
		return t.Name() == "config"
	}
	// A pool or a transaction has callbacks, a driver, connections and no visible data.
	return isOpaque(t) && !hasMarshalMethods(t) &&
		hasField(t, func(f reflect.StructField) bool { return f.Type.Kind() == reflect.Func }) &&
		hasField(t, func(f reflect.StructField) bool { return isMethodInterface(f.Type) }) &&
		reaches(t, func(f reflect.StructField) bool { return f.Type.String() != "*sql.DB" }, isConnection)
}

func isConnection(t reflect.Type) bool {
	return t.String() == "net.Conn" || t.String() == "driver.Conn"
}

func isHTTPClient(t reflect.Type) bool { return t.PkgPath() == "net/http" && t.Name() == "Client" }

// hidesBehindLock reports whether t has a lock and, at any depth, private data that marshal
// methods usually lose: an empty interface, times as map keys, an exported field that
// is tagged json:"-", or a private field of a type argument. No round trip can show
// whether the methods of t keep that data; see comparer.
func hidesBehindLock(t reflect.Type) bool {
	isData := func(f reflect.StructField) bool { return !isExcluded(f) && !isHandle(f.Type) }
	isHidden := func(f reflect.StructField) bool { return isData(f) && f.IsExported() && f.Tag.Get("json") == "-" }
	hides := func(part reflect.Type) bool {
		isAny := part.Kind() == reflect.Interface && part.NumMethod() == 0
		isArgument := part.Name() != "" && strings.Contains(t.Name(), part.PkgPath()+"."+part.Name())
		hasPrivate := hasField(part, func(f reflect.StructField) bool { return isPrivate(f) && isData(f) })
		hasTimeKeys := part.Kind() == reflect.Map && isTime(part.Key())
		return isAny || hasTimeKeys || hasField(part, isHidden) ||
			(isArgument && hasPrivate && !hasMarshalMethods(part))
	}
	return hasLock(t) && hasField(t, func(f reflect.StructField) bool {
		return !f.IsExported() && isData(f) && reaches(f.Type, isData, hides)
	})
}
