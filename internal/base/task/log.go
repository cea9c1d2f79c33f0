package task

import (
	"context"
	"log/slog"
)

// A Handler passes records to a handler of the program's own. One that panics
// or ends its goroutine loses the record, and one that does not return holds
// nothing up once the node is closed.
type Handler struct {
	Next  slog.Handler
	Calls *Calls
	Ctx   context.Context // the node's
}

// Enabled implements [slog.Handler]. Handle asks, where it can go wrong.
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

// derive returns h with another handler, or as it is when that is not to be had.
func (h Handler) derive(build func() slog.Handler) slog.Handler {
	o, ok := Await(h.Ctx, Call(h.Calls, logHandlerFunc, build, nil), CloseGrace)
	if ok && o.Panicked == nil && o.V != nil {
		h.Next = o.V
	}
	return h
}

var logHandlerFunc = Func{Name: "the Logger's Handler"}
