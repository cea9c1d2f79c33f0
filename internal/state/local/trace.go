package local

import (
	"context"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/tracing"
)

func noopEnd(error) {}

// Trace starts a span if a tracer is set. The caller must use the returned
// context for the traced operation and call end when the operation completes.
func (l *Member) Trace(ctx context.Context, s tracing.Span) (spanCtx context.Context, end func(error)) {
	t := l.Tracer.Load()
	if t == nil {
		return ctx, noopEnd
	}
	spanCtx, end = ctx, noopEnd
	l.callTracer(t, func() {
		if c, e := t.Start(ctx, s); c != nil && e != nil {
			spanCtx, end = c, func(err error) { l.callTracer(t, func() { e(err) }) }
		}
	})
	return spanCtx, end
}

// InjectTrace serializes the span context of ctx for propagation to a peer. It
// returns "" if no tracer is set.
func (l *Member) InjectTrace(ctx context.Context) (carrier string) {
	if t := l.Tracer.Load(); t != nil && t.Inject != nil {
		l.callTracer(t, func() { carrier = t.Inject(ctx) })
	}
	return carrier
}

// ExtractTrace returns ctx with the span context that a peer serialized in
// carrier. It returns ctx unchanged if carrier is empty or no tracer is set.
func (l *Member) ExtractTrace(ctx context.Context, carrier string) context.Context {
	spanCtx := ctx
	if t := l.Tracer.Load(); t != nil && carrier != "" {
		l.callTracer(t, func() {
			if c := t.Extract(ctx, carrier); c != nil {
				spanCtx = c
			}
		})
	}
	return spanCtx
}

// callTracer runs f, which calls a method of the tracer t. If f panics,
// callTracer logs the panic and disables the tracer, and requests continue
// untraced.
func (l *Member) callTracer(t *tracing.Tracer, f func()) {
	defer func() {
		if p := recover(); p != nil {
			l.Tracer.CompareAndSwap(t, nil)
			l.Error("tracer panicked; tracing disabled", task.NewPanicError(p).Attrs())
		}
	}()
	f()
}
