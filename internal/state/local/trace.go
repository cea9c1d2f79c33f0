package local

import (
	"context"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/tracing"
)

func untraced(error) {}

// Trace begins a span, if there is a tracer. The caller goes on under the context, and calls end.
func (l *Member) Trace(ctx context.Context, s tracing.Span) (under context.Context, end func(error)) {
	t := l.Tracer.Load()
	if t == nil {
		return ctx, untraced
	}
	under, end = ctx, untraced
	l.tell(t, func() {
		if c, e := t.Start(ctx, s); c != nil && e != nil {
			under, end = c, func(err error) { l.tell(t, func() { e(err) }) }
		}
	})
	return under, end
}

// Carried returns what tells the receiver of a request under which span it was made.
func (l *Member) Carried(ctx context.Context) (carried string) {
	if t := l.Tracer.Load(); t != nil {
		l.tell(t, func() { carried = t.Inject(ctx) })
	}
	return carried
}

// UnderPeersSpan returns the context for a request that carries a span.
func (l *Member) UnderPeersSpan(ctx context.Context, carried string) context.Context {
	under := ctx
	if t := l.Tracer.Load(); t != nil && carried != "" {
		l.tell(t, func() {
			if c := t.Extract(ctx, carried); c != nil {
				under = c
			}
		})
	}
	return under
}

// tell calls a function of a tracer. One that panics is the tracer's last: requests go on without.
func (l *Member) tell(t *tracing.Tracer, f func()) {
	defer func() {
		if p := recover(); p != nil {
			l.Tracer.CompareAndSwap(t, nil)
			l.Error("panic in the Tracer, which is called no more", task.NewPanicError(p).Attrs())
		}
	}()
	f()
}
