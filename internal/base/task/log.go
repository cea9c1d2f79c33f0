package task

import (
	"context"
	"log/slog"
)

// A Handler is a [slog.Handler] that isolates the node from Next, the
// user-supplied handler. If Next panics or calls runtime.Goexit, the record is
// lost. If Next blocks, the caller waits until the node has been closed for
// [CloseGrace].
type Handler struct {
	Next  slog.Handler
	Calls *Callbacks
	Ctx   context.Context // cancelled when the node is closed
}

// Enabled implements [slog.Handler]. It always returns true. The real level
// check is deferred to Handle, which calls Next.Enabled on a goroutine that
// recovers from panics.
func (h Handler) Enabled(context.Context, slog.Level) bool { return true }

// Handle implements [slog.Handler].
func (h Handler) Handle(ctx context.Context, r slog.Record) error {
	done := Call(h.Calls, logHandlerFunc, func() error {
		if !h.Next.Enabled(ctx, r.Level) {
			return nil
		}
		return h.Next.Handle(ctx, r)
	}, nil)
	o, ok := Await(h.Ctx, done, CloseGrace)
	switch {
	case !ok:
		return h.Ctx.Err()
	case o.Panicked != nil:
		return o.Panicked
	default:
		return o.V
	}
}

// WithAttrs implements [slog.Handler].
func (h Handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return h.derive(func() slog.Handler { return h.Next.WithAttrs(attrs) })
}

// WithGroup implements [slog.Handler].
func (h Handler) WithGroup(name string) slog.Handler {
	return h.derive(func() slog.Handler { return h.Next.WithGroup(name) })
}

// derive returns a copy of h that wraps the handler returned by build. If build
// panics, hangs or returns nil, derive returns h unchanged.
func (h Handler) derive(build func() slog.Handler) slog.Handler {
	o, ok := Await(h.Ctx, Call(h.Calls, logHandlerFunc, build, nil), CloseGrace)
	if ok && o.Panicked == nil && o.V != nil {
		h.Next = o.V
	}
	return h
}

var logHandlerFunc = Func{Name: "the Logger's Handler"}
