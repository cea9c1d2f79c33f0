package codec

import (
	"reflect"
	"sync/atomic"
	"time"
	"unsafe"
)

// This file holds the package's only uses of unsafe. Everything else goes through
// package reflect, which checks types and bounds.

// exposed returns the addressable value v without the restrictions that package reflect
// puts on unexported fields.
func exposed(v reflect.Value) reflect.Value {
	return reflect.NewAt(v.Type(), unsafe.Pointer(v.UnsafeAddr())).Elem()
}

// loadPointer atomically reads the addressable pointer v.
func loadPointer(v reflect.Value) reflect.Value {
	return reflect.NewAt(v.Type().Elem(), atomic.LoadPointer((*unsafe.Pointer)(unsafe.Pointer(v.UnsafeAddr()))))
}

// timeAt returns the address of v, which must be addressable and satisfy isTime.
func timeAt(v reflect.Value) *time.Time { return (*time.Time)(unsafe.Pointer(v.UnsafeAddr())) }
