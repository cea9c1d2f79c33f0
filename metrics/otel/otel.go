// Package peercacheotel instruments a peercache node with OpenTelemetry metrics
// and distributed tracing.
//
//	stop, err := peercacheotel.Start(node, peercacheotel.Options{})
//
// # Metrics
//
// OpenTelemetry's Prometheus exporter translates the metrics to the names and
// labels that the module metrics/prometheus exports, so the same dashboard and
// alerts work with both modules. For example, the instrument peercache.requests
// becomes peercache_requests_total, and peercache.clock_offset becomes
// peercache_clock_offset_seconds.
//
// The histogram peercache.load_duration is updated after each loader call, once
// for each key. All other metrics are read from the node's counters at
// collection time. The histograms of request duration, peer latency and entry
// age are not exported, because OpenTelemetry has no instrument for a histogram
// that is already aggregated. See "OpenTelemetry" in docs/MONITORING.md.
//
// # Traces
//
// Spans are created for requests to other members ("peercache.get",
// "peercache.write", "peercache.clear" and "peercache.scan") and for loader
// calls ("peercache.load"). Local cache hits do not create spans. A load on
// another member becomes a child of the request that triggered it, provided
// that the member has also called Start. Replication has no spans of its own,
// but the span of a write lasts until the replicas have acknowledged it.
//
// The span of a canceled call has the attribute peercache.canceled, and is not an
// error. A call whose deadline passes is an error, and so is a load that had
// already run for 3 seconds when it was canceled.
package peercacheotel

import (
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"

	"github.com/peercache/peercache"
)

// Options configures [Start]. The zero value is valid and uses the global
// providers.
type Options struct {
	MeterProvider  metric.MeterProvider // if nil, the global MeterProvider is used
	TracerProvider trace.TracerProvider // if nil, the global TracerProvider is used

	// Keys adds the cache key to spans as the peercache.key attribute. For a
	// batch, only the first key is recorded. It also enables full error
	// messages, which may contain keys. Metrics never contain keys.
	Keys bool
}

const scope = "github.com/peercache/peercache/metrics/otel"

// Start exports metrics and traces for node until stop is called. It installs a
// tracer with [peercache.Node.SetTracer], so it should be called only once per
// node. Start returns an error if the MeterProvider fails to create an
// instrument.
func Start(node *peercache.Node, opts Options) (stop func(), err error) {
	if opts.MeterProvider == nil {
		opts.MeterProvider = otel.GetMeterProvider()
	}
	if opts.TracerProvider == nil {
		opts.TracerProvider = otel.GetTracerProvider()
	}
	meter := opts.MeterProvider.Meter(scope)
	loads, err := newLoadHistogram(meter)
	if err != nil {
		return nil, fmt.Errorf("peercacheotel: %w", err)
	}
	registered, err := observe(meter, node)
	if err != nil {
		return nil, fmt.Errorf("peercacheotel: %w", err)
	}
	t := &tracer{spans: opts.TracerProvider.Tracer(scope), keys: opts.Keys, loads: loads}
	node.SetTracer(t.hooks())
	return func() {
		node.SetTracer(nil)
		_ = registered.Unregister() // best effort; stop cannot report an error
	}, nil
}
