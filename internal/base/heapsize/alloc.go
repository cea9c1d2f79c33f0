package heapsize

import (
	"reflect"
	"slices"
	"unsafe"
)

const wordBytes = int(unsafe.Sizeof(uintptr(0)))

// Parameters of the Go allocator; see runtime/malloc.go. If a Go release
// changes them, the estimates only become less accurate.
const (
	pageBytes = 8 << 10
	// An object that contains pointers and is larger than maxHeaderless has a
	// header of headerBytes.
	maxHeaderless = 8 * wordBytes * wordBytes
	headerBytes   = 8
	maxSmallBytes = 32<<10 - headerBytes // larger objects occupy whole pages
)

// sizeClasses lists the sizes to which the allocator rounds small objects.
var sizeClasses = [...]int{
	0, 8, 16, 24, 32, 48, 64, 80, 96, 112, 128, 144, 160, 176, 192, 208, 224, 240, 256, 288, 320, 352, 384, 416,
	448, 480, 512, 576, 640, 704, 768, 896, 1024, 1152, 1280, 1408, 1536, 1792, 2048, 2304, 2688, 3072, 3200,
	3456, 4096, 4864, 5376, 6144, 6528, 6784, 6912, 8192, 9472, 9728, 10240, 10880, 12288, 13568, 14336, 16384,
	18432, 19072, 20480, 21760, 24576, 27264, 28672, 32768,
}

// Alloc returns the number of bytes that the allocator uses for an object of
// the given size. The pointers argument reports whether the object's type
// contains pointers.
func Alloc(size int, pointers bool) int {
	if size > maxSmallBytes {
		return roundUp(size, pageBytes)
	}
	if pointers && size > maxHeaderless {
		size += headerBytes
	}
	i, _ := slices.BinarySearch(sizeClasses[:], size)
	return sizeClasses[i]
}

func roundUp(n, unit int) int { return (n + unit - 1) / unit * unit }

// Parameters of Go's maps, which are Swiss tables; see internal/runtime/maps.
const (
	mapHeaderBytes = 48
	tableBytes     = 32
	groupSlots     = 8 // slots per group; each slot also has a control byte
	maxTableSlots  = 1024
	maxInlineBytes = 128 // larger keys and elements are allocated separately
)

// A mapLayout describes how the entries of a map type are stored.
type mapLayout struct {
	groupBytes    int  // size of a group of slots
	indirectBytes int  // separately allocated bytes per entry
	pointers      bool // whether a group contains pointers
}

func layoutOf(t reflect.Type) (l mapLayout) {
	slot := 0
	align := 1
	for _, part := range []reflect.Type{t.Key(), t.Elem()} {
		if part.Size() > maxInlineBytes {
			l.indirectBytes += Alloc(int(part.Size()), hasPointers(part))
			part = reflect.PointerTo(part)
		}
		// The compiler pads a struct that ends with a field of size zero.
		slot = roundUp(slot, part.Align()) + max(int(part.Size()), 1)
		align = max(align, part.Align())
		l.pointers = l.pointers || hasPointers(part)
	}
	l.groupBytes = groupSlots * (1 + roundUp(slot, align))
	return l
}

// bytes returns the size of a map that has grown to n entries.
func (l mapLayout) bytes(n int) int {
	size := mapHeaderBytes + n*l.indirectBytes
	if n == 0 {
		return size
	} else if n <= groupSlots {
		return size + Alloc(l.groupBytes, l.pointers)
	}
	slots := 2 * groupSlots
	for n > slots/8*7 { // a table grows when it is 7/8 full
		slots *= 2
	}
	table := wordBytes + tableBytes + Alloc(min(slots, maxTableSlots)/groupSlots*l.groupBytes, l.pointers)
	return size + max(slots/maxTableSlots, 1)*table
}

// hasPointers reports whether the garbage collector scans values of type t.
func hasPointers(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.String, reflect.Slice, reflect.Interface:
		return true
	case reflect.Array:
		return t.Len() > 0 && hasPointers(t.Elem())
	case reflect.Struct:
		for f := range t.Fields() {
			if hasPointers(f.Type) {
				return true
			}
		}
	}
	return isPointer(t.Kind())
}

// isPointer reports whether values of the given kind are a single pointer. An
// interface holds such a value without allocating.
func isPointer(k reflect.Kind) bool {
	return k == reflect.Pointer || k == reflect.Map || k == reflect.Chan || k == reflect.Func ||
		k == reflect.UnsafePointer
}
