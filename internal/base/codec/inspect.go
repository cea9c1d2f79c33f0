package codec

import (
	"reflect"
	"sync"
)

// An inspector walks the parts of a value that its marshal methods are likely to read, and
// finds the values that must not be passed to these methods.
type inspector struct {
	// open maps each reference to the level at which its inspection began, or to the
	// constant closed once that inspection has ended.
	open map[reference]int
	// linkedIn is the package of a list or tree node to which two pointers lead. Storing the
	// fields of a container from that package would break its links.
	linkedIn string
}

const closed = -1

// inspect returns errCycle if a marshal method would overflow the stack, errGuarded if
// it might read a shared object without its lock, and errClient if it might write
// credentials.
//
// level counts the structs on the way to v that have visible fields or marshal methods.
// A cycle within one level is harmless: it consists of the private links of a
// container, which the container's methods know.
func (in *inspector) inspect(v reflect.Value, r reach, level int) error {
	switch v.Kind() {
	case reflect.Interface:
		return in.inspect(v.Elem(), r, level)
	case reflect.Struct:
		return in.inspectStruct(v, r, level)
	case reflect.Array:
		return in.inspectElements(v, r, level)
	case reflect.Pointer, reflect.Map, reflect.Slice:
		if !v.IsNil() {
			return in.inspectReference(v, r, level)
		}
	}
	return nil
}

func (in *inspector) inspectStruct(v reflect.Value, r reach, level int) error {
	s := structOf(v.Type())
	if s.isClient && !v.IsZero() {
		return errClient
	}
	if s.hasLock && !s.isOpaque && r == shared {
		return errGuarded
	}
	if s.hasMethods || !s.isOpaque {
		level++
	}
	for _, f := range s.fields {
		if !f.isInspected {
			continue
		}
		if err := in.inspect(v.Field(f.index), max(r, f.reach), level); err != nil {
			return err
		}
	}
	return nil
}

func (in *inspector) inspectReference(v reflect.Value, r reach, level int) error {
	ref := referenceOf(v)
	if entered, seen := in.open[ref]; seen {
		if entered != closed && entered < level {
			return errCycle
		}
		if v.Kind() == reflect.Pointer && v.Elem().Kind() == reflect.Struct && structOf(v.Type().Elem()).isNode {
			in.linkedIn = v.Type().Elem().PkgPath()
		}
		return nil
	}
	if in.open == nil {
		in.open = make(map[reference]int)
	}
	in.open[ref] = level
	defer func() { in.open[ref] = closed }()
	if v.Kind() == reflect.Pointer {
		return in.inspect(v.Elem(), r.elem(v.Type()), level)
	}
	return in.inspectElements(v, r.elem(v.Type()), level)
}

func (in *inspector) inspectElements(v reflect.Value, r reach, level int) error {
	if isScalar(v.Type().Elem()) {
		return nil
	}
	for _, elem := range v.Seq2() {
		if err := in.inspect(elem, r, level); err != nil {
			return err
		}
	}
	return nil
}

// A structInfo describes a struct type to the inspector and the comparer.
type structInfo struct {
	isTime, isOpaque, isClient, hasLock, hasMethods bool

	isNode bool        // whether it has a private pointer to its own type, and no marshal methods
	fields []fieldInfo // all fields that hold data, even if they are excluded
}

type fieldInfo struct {
	index int
	name  string

	reach reach // within its struct

	isExported, isExcluded bool

	isInspected bool // whether it has parts that marshal methods may read without a lock
	mayBeLazy   bool // whether a sync.Once may compute it again after unmarshaling
}

var structInfos sync.Map // reflect.Type to *structInfo

func structOf(t reflect.Type) *structInfo {
	if s, ok := structInfos.Load(t); ok {
		return s.(*structInfo)
	}
	s := &structInfo{isTime: isTime(t), isOpaque: isOpaque(t), hasLock: hasLock(t), hasMethods: hasMarshalMethods(t)}
	s.isClient = !s.isOpaque && whyLive(t, public) == errClient
	isLazy := s.isOpaque && s.hasMethods && hasField(t, func(f reflect.StructField) bool { return f.Type == onceType })
	readsPrivate := s.isOpaque && !s.hasLock && !hasStandardInternals(t)
	for f := range t.Fields() {
		if isIgnored(t, f) && !isExcluded(f) {
			continue
		}
		s.isNode = s.isNode || (isPrivate(f) && f.Type == reflect.PointerTo(t) && !s.hasMethods)
		isInJSON := isVisible(f) && f.Tag.Get("json") != "-"
		isLink := s.hasMethods && !s.hasLock && isPrivate(f) && elemOrSelf(f.Type) == t
		isReadPrivately := (readsPrivate || isLink) && !isExcluded(f) && !isHandle(f.Type)
		s.fields = append(s.fields, fieldInfo{
			index: f.Index[0], name: f.Name,
			isExported: f.IsExported(), reach: public.field(f), isExcluded: isExcluded(f),
			isInspected: (isInJSON || isReadPrivately) && !isLeaf(elemOrSelf(f.Type)),
			mayBeLazy:   isLazy && (f.Type == onceType || !isLock(f.Type)),
		})
	}
	structInfos.Store(t, s)
	return s
}

// isLeaf reports whether values of type t contain nothing to inspect.
func isLeaf(t reflect.Type) bool { return isScalar(t) || (isOpaque(t) && hasStandardInternals(t)) }

func isScalar(t reflect.Type) bool {
	return !hasElem(t) && t.Kind() != reflect.Struct && t.Kind() != reflect.Interface
}
