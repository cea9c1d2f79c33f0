package near

import "unsafe"

// This file has all the code that depends on the type of the values. Go compiles it
// again for each type, so it must stay small.

// An item is a value together with its Entry, so that a hit reads a single object.
// Every Entry is a field of an item or of a taggedItem, unless it is [Encoded] or [Weak].
type item[V any] struct {
	value V
	entry Entry
}

// A taggedItem is an item for a value with tags. It starts with the same layout.
type taggedItem[V any] struct {
	value V
	entry taggedEntry
}

// Value returns a pointer to the value of e, which the caller must not modify. e must
// belong to a cache of values of type V, and must not be [Encoded] or [Weak].
func Value[V any](e *Entry) *V {
	return &(*item[V])(unsafe.Add(unsafe.Pointer(e), -int(unsafe.Offsetof(item[V]{}.entry)))).value
}

// Items creates and reads the items of one value type V.
type Items interface {
	// newItem returns the Entry of a new item. v is a *V, or nil for the zero value.
	newItem(v any, tagged bool) *Entry
	// value returns the *V of an item.
	value(e *Entry) any
	// size returns the size in bytes of an item without tags.
	size() int
}

// ItemsOf returns the Items for values of type V.
func ItemsOf[V any]() Items { return items[V]{} }

type items[V any] struct{}

func (items[V]) newItem(v any, tagged bool) *Entry {
	var value V
	if v != nil {
		value = *v.(*V)
	}
	if tagged {
		it := &taggedItem[V]{value: value}
		return &it.entry.Entry
	}
	it := &item[V]{value: value}
	return &it.entry
}

func (items[V]) value(e *Entry) any { return Value[V](e) }

func (items[V]) size() int { return int(unsafe.Sizeof(item[V]{})) }
