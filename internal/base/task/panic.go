package task

import (
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
)

// A PanicError is what a panic in a function of the program's own became, or a call
// of runtime.Goexit in one that the node called in a goroutine of its own: in a
// loader, a Codec, a TTLFor, a Clone or an Update's function, in Config.Discover and
// Config.DialContext. The node logs one of a loader, with its stack, each time, and
// one of DialContext or Discover when it is new. [errors.As] finds it in errors of
// the process in which it happened; other members get its text.
type PanicError struct {
	Value any    // what panic was called with; an error that names runtime.Goexit
	Stack []byte // of the goroutine, as [runtime/debug.Stack] gives it
}

// Error returns the value, without the stack.
func (e *PanicError) Error() string { return fmt.Sprintf("panic: %v", e.Value) }

// Attrs are what is logged of a panic.
func (e *PanicError) Attrs() slog.Attr {
	return slog.Group("", "panic", fmt.Sprint(e.Value), "stack", string(e.Stack))
}

// NewPanicError is called by the function that recovered a value.
func NewPanicError(value any) *PanicError { return &PanicError{Value: value, Stack: debug.Stack()} }

// ErrGoexit is the value of a [PanicError] that stands for a call of
// runtime.Goexit.
var ErrGoexit = errors.New("the function ended its goroutine (runtime.Goexit)")
