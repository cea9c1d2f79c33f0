// Package peercacheotel instruments a peercache node with OpenTelemetry metrics
// and distributed tracing.
//
//	stop, err := peercacheotel.Start(node, peercacheotel.Options{})
//
// # Metrics
//
// Most metrics are read from the node's counters at collection time. The two
// histograms, peercache.load.duration and peercache.peer.duration, are updated
// on every load and every peer request. Attributes have the same names as the
// labels in metrics/prometheus, such as cache, op, result and peer.
//
// # Traces
//
// Spans are created for requests to other members ("peercache.get",
// "peercache.write", "peercache.clear" and "peercache.scan") and for loader
// calls ("peercache.load"). Local cache hits do not create spans. A load on
// another member becomes a child of the request that triggered it, provided
// that the member has also called Start. Replication has no spans of its own,
// but the span of a write lasts until the replicas have acknowledged it.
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
	loads, err := newHistogram(meter, "peercache.load.duration", "Duration of loader calls")
	if err != nil {
		return nil, fmt.Errorf("peercacheotel: %w", err)
	}
	peers, err := newHistogram(meter, "peercache.peer.duration",
		"Duration of peer requests, including any load on the peer")
	if err != nil {
		return nil, fmt.Errorf("peercacheotel: %w", err)
	}
	registered, err := observe(meter, node)
	if err != nil {
		return nil, fmt.Errorf("peercacheotel: %w", err)
	}
	t := &tracer{spans: opts.TracerProvider.Tracer(scope), keys: opts.Keys, loads: loads, peers: peers}
	node.SetTracer(t.hooks())
	return func() {
		node.SetTracer(nil)
		_ = registered.Unregister() // best effort; stop cannot report an error
	}, nil
}
