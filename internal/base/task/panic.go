package task

import (
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"runtime/debug"
)

// A PanicError is a panic recovered from a user callback, such as a loader, a
// Codec, LoadTTL, Clone, the function passed to Update, Config.Discover or
// Config.DialContext. It also represents a call of runtime.Goexit in a callback
// that runs in a dedicated goroutine.
//
// The node logs every loader panic with its stack trace. A panic in DialContext
// or Discover is logged only if it is not a repeat. [errors.As] finds a
// PanicError only in the process that panicked. Other members receive just the
// error text.
type PanicError struct {
	Value any    // argument of panic, or ErrGoexit
	Stack []byte // stack trace from [runtime/debug.Stack]
}

// Error returns the panic value as text, without the stack trace.
func (e *PanicError) Error() string { return fmt.Sprintf("panic: %v", e.Value) }

// As lets [errors.As] find e as a *peercache.PanicError.
func (e *PanicError) As(target any) bool { return ConvertError(e, target) }

// ConvertError implements the As method of an internal error type that has a public
// counterpart with the same fields. It stores err in *target if Go's conversion rules
// allow that.
func ConvertError(err error, target any) bool {
	from := reflect.ValueOf(err)
	to := reflect.ValueOf(target).Elem()
	if !from.CanConvert(to.Type()) {
		return false
	}
	to.Set(from.Convert(to.Type()))
	return true
}

// Attrs returns the panic value and stack trace as log attributes.
func (e *PanicError) Attrs() slog.Attr {
	return slog.Group("", "panic", fmt.Sprint(e.Value), "stack", string(e.Stack))
}

// NewPanicError returns a PanicError with the current stack trace. It must be
// called from the deferred function that recovered value.
func NewPanicError(value any) *PanicError { return &PanicError{Value: value, Stack: debug.Stack()} }

// ErrGoexit is the Value of a [PanicError] for a callback that called
// runtime.Goexit.
var ErrGoexit = errors.New("callback called runtime.Goexit")
