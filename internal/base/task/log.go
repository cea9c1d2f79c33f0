package task

import (
	"context"
	"log/slog"
)

// A Handler passes records to a handler of the program's own. One that panics
// or ends its goroutine loses the record, and one that does not return holds
// nothing up once the node is closed.
type Handler struct {
	To    slog.Handler
	Calls *Calls
	Life  context.Context // the node's
}

// Enabled implements [slog.Handler]. Handle asks, where it can go wrong.
func (h Handler) Enabled(context.Context, slog.Level) bool { return true }

// Handle implements [slog.Handler].
func (h Handler) Handle(ctx context.Context, r slog.Record) error {
	ended := Call(h.Calls, hostLogger, func() error {
		if !h.To.Enabled(ctx, r.Level) {
			return nil
		}
		return h.To.Handle(ctx, r)
	}, nil)
	o, ok := Await(h.Life, ended, CloseGrace)
	switch {
	case !ok:
		return h.Life.Err()
	case o.Panicked != nil:
		return o.Panicked
	default:
		return o.V
	}
}

// WithAttrs implements [slog.Handler].
func (h Handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return h.derive(func() slog.Handler { return h.To.WithAttrs(attrs) })
}

// WithGroup implements [slog.Handler].
func (h Handler) WithGroup(name string) slog.Handler {
	return h.derive(func() slog.Handler { return h.To.WithGroup(name) })
}

// derive returns h with another handler, or as it is when that is not to be had.
func (h Handler) derive(make func() slog.Handler) slog.Handler {
	o, ok := Await(h.Life, Call(h.Calls, hostLogger, make, nil), CloseGrace)
	if ok && o.Panicked == nil && o.V != nil {
		h.To = o.V
	}
	return h
}

var hostLogger = Func{Name: "the Logger's Handler"}
