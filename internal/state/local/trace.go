package local

import (
	"context"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/tracing"
)

func noopEnd(error) {}

// Trace begins a span, if there is a tracer. The caller goes on under the context, and calls end.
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

// Carried returns what tells the receiver of a request under which span it was made.
func (l *Member) InjectTrace(ctx context.Context) (carrier string) {
	if t := l.Tracer.Load(); t != nil {
		l.callTracer(t, func() { carrier = t.Inject(ctx) })
	}
	return carrier
}

// UnderPeersSpan returns the context for a request that carries a span.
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

// tell calls a function of a tracer. One that panics is the tracer's last: requests go on without.
func (l *Member) callTracer(t *tracing.Tracer, f func()) {
	defer func() {
		if p := recover(); p != nil {
			l.Tracer.CompareAndSwap(t, nil)
			l.Error("panic in the Tracer, which is called no more", task.NewPanicError(p).Attrs())
		}
	}()
	f()
}
