package local

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/tracing"
)

// tracerTimeout is how long a request waits for one call of the tracer.
const tracerTimeout = 100 * time.Millisecond

func noopEnd(error) {}

// A startedSpan holds the results of Tracer.Start.
type startedSpan struct {
	ctx context.Context
	end func(error)
}

// Trace starts a span if a tracer is set. The caller must use the returned
// context for the traced operation and call end when the operation completes.
func (l *Member) Trace(ctx context.Context, s tracing.Span) (spanCtx context.Context, end func(error)) {
	t := l.activeTracer()
	if t == nil {
		return ctx, noopEnd
	}
	start := func() (span startedSpan) {
		span.ctx, span.end = t.Start(ctx, s)
		return span
	}
	span := callTracer(l, t, start, func(late startedSpan) { l.endSpan(t, late, context.DeadlineExceeded) })
	if span.ctx == nil || span.end == nil {
		return ctx, noopEnd
	}
	return span.ctx, func(err error) { l.endSpan(t, span, err) }
}

func (l *Member) endSpan(t *tracing.Tracer, span startedSpan, err error) {
	if span.end == nil {
		return
	}
	callTracer(l, t, func() struct{} {
		span.end(err)
		return struct{}{}
	}, nil)
}

// InjectTrace serializes the span context of ctx for propagation to a peer. It
// returns "" if no tracer is set.
func (l *Member) InjectTrace(ctx context.Context) (carrier string) {
	t := l.activeTracer()
	if t == nil || t.Inject == nil {
		return ""
	}
	return callTracer(l, t, func() string { return t.Inject(ctx) }, nil)
}

// ExtractTrace returns ctx with the span context that a peer serialized in
// carrier. It returns ctx unchanged if carrier is empty or no tracer is set.
func (l *Member) ExtractTrace(ctx context.Context, carrier string) context.Context {
	t := l.activeTracer()
	if t == nil || carrier == "" {
		return ctx
	}
	spanCtx := callTracer(l, t, func() context.Context { return t.Extract(ctx, carrier) }, nil)
	if spanCtx == nil {
		return ctx
	}
	return spanCtx
}

// activeTracer returns the tracer, or nil if there is none or it is blocked.
func (l *Member) activeTracer() *tracing.Tracer {
	if l.overdueTraces.Load() > 0 {
		return nil
	}
	return l.Tracer.Load()
}

// callTracer returns the result of f, which calls a function of the tracer t. If f
// panics, callTracer disables the tracer and returns the zero value.
//
// Replication and the requests of other members also call the tracer, so callTracer
// returns the zero value after tracerTimeout. Tracing is then suspended until f
// returns, and the optional function late receives the result.
func callTracer[T any](l *Member, t *tracing.Tracer, f func() T, late func(T)) (result T) {
	done := task.Call(l.Callbacks, task.Func{Name: "the Tracer"}, f, func(p *task.PanicError) {
		l.Tracer.CompareAndSwap(t, nil)
		l.Error("tracer panicked; tracing disabled", p.Attrs())
	})
	select {
	case outcome := <-done:
		return outcome.V
	case <-time.After(tracerTimeout):
	}
	l.overdueTraces.Add(1)
	if l.tracerWarning.Allow(l.Clock, time.Minute) {
		l.Warn("tracer is blocked; tracing suspended")
	}
	l.Go(func(ctx context.Context) {
		defer l.overdueTraces.Add(-1)
		if outcome, ok := task.Await(ctx, done, 0); ok && late != nil {
			late(outcome.V)
		}
	})
	return result
}
