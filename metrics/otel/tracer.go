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
	spans trace.Tracer
	keys  bool
	loads metric.Float64Histogram
}

func (t *tracer) hooks() *tracing.Tracer {
	return &tracing.Tracer{Start: t.start, Inject: inject, Extract: extract}
}

func (t *tracer) start(ctx context.Context, s tracing.Span) (context.Context, func(error)) {
	start := time.Now()
	kind := trace.SpanKindInternal
	attributes := []attribute.KeyValue{attribute.String("peercache.cache", validUTF8(s.Cache))}
	if s.Peer != "" {
		kind = trace.SpanKindClient
		attributes = append(attributes, attribute.String("peercache.peer", validUTF8(s.Peer)))
	}
	if s.Keys > 0 {
		attributes = append(attributes, attribute.Int("peercache.keys", s.Keys))
	}
	if s.Keys > 0 && t.keys {
		attributes = append(attributes, attribute.String("peercache.key", validUTF8(s.Key)))
	}
	ctx, span := t.spans.Start(ctx, "peercache."+s.Op,
		trace.WithSpanKind(kind), trace.WithAttributes(attributes...))
	return ctx, func(err error) {
		switch {
		case errors.Is(err, context.Canceled):
			// the caller canceled, or another member responded first
			span.SetAttributes(attribute.Bool("peercache.canceled", true))
		case err != nil:
			span.SetStatus(codes.Error, t.errorText(err))
		}
		span.End()
		if s.Op == "load" {
			t.recordLoad(ctx, s, time.Since(start))
		}
	}
}

// recordLoad records one sample for each key of a loader call, like
// [peercache.CacheStats].LoadTime.
func (t *tracer) recordLoad(ctx context.Context, s tracing.Span, took time.Duration) {
	options := []metric.RecordOption{with("cache", s.Cache)}
	for range s.Keys {
		t.loads.Record(ctx, took.Seconds(), options...)
	}
}

// errorText returns the span status description for err. Unless Options.Keys is
// set, it returns only the error category, because the message may contain a
// key.
func (t *tracer) errorText(err error) string {
	if t.keys {
		return validUTF8(err.Error())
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
