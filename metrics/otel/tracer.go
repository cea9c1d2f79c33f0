package peercacheotel

import (
	"context"
	"errors"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/tracing"
)

type tracer struct {
	spans        trace.Tracer
	keys         bool
	loads, peers metric.Float64Histogram
}

func (t *tracer) hooks() *tracing.Tracer {
	return &tracing.Tracer{Start: t.start, Inject: inject, Extract: extract}
}

func (t *tracer) start(ctx context.Context, s tracing.Span) (context.Context, func(error)) {
	start := time.Now()
	kind := trace.SpanKindInternal
	histogram := t.loads
	attr := attribute.String("cache", s.Cache)
	attributes := []attribute.KeyValue{attribute.String("peercache.cache", s.Cache)}
	if s.Peer != "" {
		kind = trace.SpanKindClient
		histogram = t.peers
		attr = attribute.String("peer", s.Peer)
		attributes = append(attributes, attribute.String("peercache.peer", s.Peer))
	}
	if s.Keys > 0 {
		attributes = append(attributes, attribute.Int("peercache.keys", s.Keys))
	}
	if s.Keys > 0 && t.keys {
		attributes = append(attributes, attribute.String("peercache.key", s.Key))
	}
	ctx, span := t.spans.Start(ctx, "peercache."+s.Op,
		trace.WithSpanKind(kind), trace.WithAttributes(attributes...))
	return ctx, func(err error) {
		outcome := "ok"
		switch {
		case errors.Is(err, context.Canceled):
			// the caller canceled, or another member responded first
			outcome = "canceled"
			span.SetAttributes(attribute.Bool("peercache.canceled", true))
		case err != nil:
			outcome = "error"
			span.SetStatus(codes.Error, t.errorText(err))
		}
		span.End()
		histogram.Record(ctx, time.Since(start).Seconds(),
			metric.WithAttributes(attr, attribute.String("outcome", outcome)))
	}
}

// errorText returns the span status description for err. Unless Options.Keys is
// set, it returns only the error category, because the message may contain a
// key.
func (t *tracer) errorText(err error) string {
	if t.keys {
		return err.Error()
	}
	kinds := []error{
		context.DeadlineExceeded, peercache.ErrTooLarge, peercache.ErrLoad,
		peercache.ErrUnavailable, peercache.ErrClosed,
	}
	for _, kind := range kinds {
		if errors.Is(err, kind) {
			return kind.Error()
		}
	}
	return "failed"
}

// parentBytes is the fixed length of a W3C traceparent. The trace context is
// sent to peers as the traceparent followed by the tracestate.
const parentBytes = 55

func inject(ctx context.Context) string {
	c := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, c)
	parent := c["traceparent"]
	state := c["tracestate"]
	if len(parent)+len(state) > tracing.MaxCarried {
		return parent
	}
	return parent + state
}

func extract(ctx context.Context, carried string) context.Context {
	if len(carried) < parentBytes {
		return ctx
	}
	return propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{
		"traceparent": carried[:parentBytes],
		"tracestate":  carried[parentBytes:],
	})
}
