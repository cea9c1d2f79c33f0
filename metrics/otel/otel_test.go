package peercacheotel

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// A fixture is a two-member cluster with a separate span exporter for each
// member.
type fixture struct {
	cluster *peercachetest.Cluster
	nodes   []*peercache.Node
	caches  []*peercache.Cache[string]
	spans   []*tracetest.InMemoryExporter
	user    trace.Tracer // application tracer on the first member
}

func newFixture(t *testing.T, keys bool) *fixture {
	c := peercachetest.NewCluster(
		t,
		2,
		func(i int, cfg *peercache.Config) {
			cfg.ReplicationFactor = 1
			cfg.Name = string(rune('a' + i))
		},
	)
	w := &fixture{cluster: c, nodes: c.Nodes}
	for _, node := range c.Nodes {
		users, err := peercache.New(
			node,
			"users",
			peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
				time.Sleep(20 * time.Millisecond)
				if strings.HasPrefix(key, "slow") {
					select {
					case <-time.After(2 * time.Second):
					case <-ctx.Done():
						return hungQuery(ctx)
					}
				}
				if strings.HasPrefix(key, "fail") {
					return "", fmt.Errorf("no user %s", key)
				}
				return key, nil
			}},
		)
		require.NoError(t, err)
		spans := tracetest.NewInMemoryExporter()
		provider := sdktrace.NewTracerProvider(sdktrace.WithSyncer(spans))
		stop, err := Start(node, Options{MeterProvider: noop.NewMeterProvider(), TracerProvider: provider, Keys: keys})
		require.NoError(t, err)
		t.Cleanup(stop)
		if w.user == nil {
			w.user = provider.Tracer("program")
		}
		w.caches = append(w.caches, users)
		w.spans = append(w.spans, spans)
	}
	time.Sleep(time.Minute) // wait until previous owners are no longer queried
	return w
}

// keyOf returns a key that starts with prefix and is owned by the given node.
func (w *fixture) keyOf(node int, prefix string) string {
	for i := 0; ; i++ {
		key := fmt.Sprint(prefix, i)
		if w.nodes[0].Owners("users", key)[0].Incarnation == w.nodes[node].Self().Incarnation {
			return key
		}
	}
}

// TestTraceCrossesPeers checks that the span of a load on another member
// belongs to the caller's trace.
func TestTraceCrossesPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t, false)
		ctx, user := w.user.Start(t.Context(), "request")
		key := w.keyOf(1, "k")
		for range 2 {
			_, err := w.caches[0].Get(ctx, key)
			require.NoError(t, err)
		}
		user.End()
		synctest.Wait()

		a := w.spans[0].GetSpans()
		b := w.spans[1].GetSpans()
		require.Len(t, a, 2) // one request to b, plus the application's span
		require.Len(t, b, 1) // only one load, because the second Get was a near hit
		get := a[0]
		load := b[0]
		require.Equal(t, "peercache.get", get.Name)
		require.Equal(t, trace.SpanKindClient, get.SpanKind)
		require.Equal(t, user.SpanContext().SpanID(), get.Parent.SpanID())
		require.Equal(t, "peercache.load", load.Name)
		require.Equal(t, get.SpanContext.SpanID(), load.Parent.SpanID())
		require.Equal(t, user.SpanContext().TraceID(), load.SpanContext.TraceID())
		require.True(t, load.Parent.IsRemote())
		require.GreaterOrEqual(t, load.EndTime.Sub(load.StartTime), 20*time.Millisecond)

		w.spans[0].Reset()
		own := w.keyOf(0, "k")
		for range 100 {
			_, err := w.caches[0].Get(ctx, own)
			require.NoError(t, err)
		}
		require.Len(t, w.spans[0].GetSpans(), 1, "hits must not create spans")
	})
}

// TestKeysInSpans checks that keys appear in spans, including in error
// messages, only if Options.Keys is set.
func TestKeysInSpans(t *testing.T) {
	for _, keys := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newFixture(t, keys)
			key := w.keyOf(1, "fail")
			_, err := w.caches[0].Get(t.Context(), key)
			require.ErrorIs(t, err, peercache.ErrLoad)
			synctest.Wait()
			for _, spans := range w.spans {
				s := spans.GetSpans()[0]
				require.Equal(t, codes.Error, s.Status.Code)
				require.Equal(t, keys, strings.Contains(fmt.Sprintf("%+v", s), key))
			}
		})
	}
}

func TestMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t, false)
		reader := sdkmetric.NewManualReader()
		provider := sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader))
		for _, node := range w.nodes {
			stop, err := Start(node, Options{MeterProvider: provider})
			require.NoError(t, err)
			defer stop()
		}
		_, err := w.caches[0].Get(t.Context(), w.keyOf(1, "k"))
		require.NoError(t, err)
		require.NoError(t, w.caches[0].Set(t.Context(), "k", "v"))
		// A short stop makes the member lag.
		w.cluster.Pause(1)
		time.Sleep(800 * time.Millisecond)
		w.cluster.Resume(1)
		time.Sleep(500 * time.Millisecond)

		var all metricdata.ResourceMetrics
		require.NoError(t, reader.Collect(t.Context(), &all))
		found := make(map[string]metricdata.Metrics)
		for _, m := range all.ScopeMetrics[0].Metrics {
			found[m.Name] = m
		}
		require.Len(t, found, len(observed)+1)
		require.Equal(t, "{request}", found["peercache.requests"].Unit)
		require.Equal(t, "s", found["peercache.load_duration"].Unit)
		requests := found["peercache.requests"].Data.(metricdata.Sum[int64])
		require.True(t, requests.IsMonotonic)
		ended := make(map[string]int64)
		for _, p := range requests.DataPoints {
			result, _ := p.Attributes.Value(attribute.Key("result"))
			ended[result.AsString()] += p.Value
		}
		require.Equal(t, map[string]int64{"load": 1, "ok": 1}, ended)
		loads := found["peercache.load_duration"].Data.(metricdata.Histogram[float64]).DataPoints
		require.Len(t, loads, 1)
		require.InDelta(t, 0.02, loads[0].Sum, 1e-3)
		limit := found["peercache.limit"].Data.(metricdata.Sum[int64]).DataPoints
		require.EqualValues(t, w.nodes[0].Stats().MaxBytes+w.nodes[1].Stats().MaxBytes, limit[0].Value)
	})
}

// TestOldSeriesEnd checks that the oldest supported SDK stops exporting a peer
// that has left, and the previous digest of the routing table.
func TestOldSeriesEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t, false)
		reader := sdkmetric.NewManualReader()
		stop, err := Start(w.nodes[0], Options{MeterProvider: sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader))})
		require.NoError(t, err)
		defer stop()
		collect := func() string {
			var all metricdata.ResourceMetrics
			require.NoError(t, reader.Collect(t.Context(), &all))
			text, err := json.Marshal(all.ScopeMetrics)
			require.NoError(t, err)
			return string(text)
		}
		_, err = w.caches[0].Get(t.Context(), w.keyOf(1, "k"))
		require.NoError(t, err)
		require.Contains(t, collect(), `"Key":"peer"`)

		w.cluster.Shutdown(1)
		time.Sleep(time.Minute)
		text := collect()
		require.NotContains(t, text, `"Key":"peer"`)
		require.Equal(t, 1, strings.Count(text, `"Key":"digest"`))
	})
}

// TestPeersWithOneName checks that the gauges of peers with the same name show
// the worst value, in whichever order the peers are listed.
func TestPeersWithOneName(t *testing.T) {
	twin := peercache.Member{Name: "twin"}
	good := peercache.PeerStats{Member: twin, ClockOffset: time.Millisecond, Latency: time.Millisecond}
	bad := peercache.PeerStats{Member: twin, ClockOffset: -time.Second, Latency: 2 * time.Second}
	for _, peers := range [][]peercache.PeerStats{{good, bad}, {bad, good}} {
		observer := new(floatRecorder)
		s := collection{Observer: observer}
		s.addPeers(peers)
		require.ElementsMatch(t, []float64{-1, 2}, observer.values)
	}
}

// A floatRecorder records the observations of floating-point instruments.
type floatRecorder struct {
	noop.Observer
	values []float64
}

func (r *floatRecorder) ObserveFloat64(_ metric.Float64Observable, v float64, _ ...metric.ObserveOption) {
	r.values = append(r.values, v)
}

// TestSpansAreValidUTF8 checks that a binary key cannot fail an OTLP export.
func TestSpansAreValidUTF8(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t, true)
		_, err := w.caches[0].Get(t.Context(), w.keyOf(0, "fail\xff"))
		require.ErrorIs(t, err, peercache.ErrLoad)
		synctest.Wait()
		span := w.spans[0].GetSpans()[0]
		require.True(t, utf8.ValidString(span.Status.Description))
		for _, a := range span.Attributes {
			require.True(t, utf8.ValidString(a.Value.AsString()), a.Key)
		}
	})
}

// TestPropagation checks that an invalid traceparent is ignored and that an
// oversized tracestate is dropped.
func TestPropagation(t *testing.T) {
	require.Empty(t, inject(t.Context()))
	for _, carried := range []string{"", "x", strings.Repeat("x", 100)} {
		require.False(t, trace.SpanContextFromContext(extract(t.Context(), carried)).IsValid())
	}
	for size, kept := range map[int]bool{10: true, 250: false} {
		state, err := trace.ParseTraceState("vendor=" + strings.Repeat("x", size))
		require.NoError(t, err)
		sent := trace.NewSpanContext(
			trace.SpanContextConfig{
				TraceID:    trace.TraceID{1},
				SpanID:     trace.SpanID{2},
				TraceFlags: trace.FlagsSampled,
				TraceState: state,
			},
		)
		got := trace.SpanContextFromContext(
			extract(t.Context(), inject(trace.ContextWithSpanContext(t.Context(), sent))),
		)
		require.Equal(t, sent.SpanID(), got.SpanID())
		require.True(t, got.IsSampled())
		require.Equal(t, kept, got.TraceState().Len() == 1)
	}
}

func TestErrorText(t *testing.T) {
	require.Equal(t, "failed", new(tracer).errorText(errors.New("key 1")))
}
