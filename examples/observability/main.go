// Observability shows how to set up the status page, Prometheus metrics and
// OpenTelemetry tracing. It runs three peers with simulated traffic until it is
// interrupted.
//
//	cd examples/observability && go run .
//
// The status page is at http://127.0.0.1:8080 and the metrics are at
// http://127.0.0.1:8080/metrics. Spans are printed to standard output, one per
// line. An application request, the call it makes to another peer, and the load
// on that peer all share one TraceID.
//
// A real program runs a single node, so it needs the setup in startPeer only
// once.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/stdout/stdouttrace"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/peercache/peercache"
	peercacheotel "github.com/peercache/peercache/metrics/otel"
	peercacheprom "github.com/peercache/peercache/metrics/prometheus"
	"github.com/peercache/peercache/status"
)

func main() {
	listen := flag.String("listen", "127.0.0.1:8080", "address for the status page and metrics")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	ln, err := net.Listen("tcp", *listen)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Fprintf(os.Stderr, "status page: http://%s\nmetrics:     http://%[1]s/metrics\n", ln.Addr())
	if err := run(ctx, ln, os.Stdout); err != nil {
		log.Fatal(err)
	}
}

// run starts three peers and serves their status page and metrics on ln until
// ctx is canceled. The peers' trace spans are printed to the given writer.
func run(ctx context.Context, ln net.Listener, spans io.Writer) error {
	var first *peer
	for i := range 3 {
		p, err := startPeer(ctx, fmt.Sprint("peer-", i+1), first, spans)
		if err != nil {
			return err
		}
		defer p.close()
		if first == nil {
			first = p
		}
		go p.generateTraffic(ctx)
	}
	mux := http.NewServeMux()
	mux.Handle("/", status.Handler(first.node, status.Options{}))
	mux.Handle("/metrics", promhttp.Handler())
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 5 * time.Second}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.Serve(ln); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// A peer is one instance of the application, with its own node and tracer.
type peer struct {
	node   *peercache.Node
	users  *peercache.Cache[string]
	tracer trace.Tracer // creates the application's own spans
	close  func()
}

// startPeer starts a peer with metrics and tracing. The new peer joins the
// cluster of the given existing peer, or starts a new cluster if that peer is
// nil.
func startPeer(ctx context.Context, name string, first *peer, spans io.Writer) (*peer, error) {
	cfg := peercache.Config{Name: name, Listen: "127.0.0.1:0", MaxBytes: 1 << 20}
	if first != nil {
		cfg.Join = []string{first.node.Addr()}
	}
	node, err := peercache.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}

	// Register the metrics. The node label is needed only because this process
	// runs several nodes.
	registry := prometheus.WrapRegistererWith(prometheus.Labels{"node": name}, prometheus.DefaultRegisterer)
	collector := peercacheprom.NewCollector(node)
	registry.MustRegister(collector)

	// Trace one request in 50. A sampled trace continues on every peer that the
	// request reaches.
	exporter, err := stdouttrace.New(stdouttrace.WithWriter(spans))
	if err != nil {
		return nil, err
	}
	provider := sdktrace.NewTracerProvider(
		sdktrace.WithBatcher(exporter),
		sdktrace.WithSampler(sdktrace.ParentBased(sdktrace.TraceIDRatioBased(0.02))),
		sdktrace.WithResource(resource.NewSchemaless(
			attribute.String("service.name", "observability"),
			attribute.String("service.instance.id", name),
		)),
	)
	stop, err := peercacheotel.Start(node, peercacheotel.Options{TracerProvider: provider})
	if err != nil {
		return nil, err
	}

	users, err := peercache.New(node, "users", peercache.Options[string]{
		Load:        queryDatabase,
		MaxLoads:    8,
		TTL:         30 * time.Second,
		NegativeTTL: time.Second,
	})
	if err != nil {
		return nil, err
	}
	return &peer{node: node, users: users, tracer: provider.Tracer("observability"), close: func() {
		stop()
		registry.Unregister(collector)
		node.Close()
		if err := provider.Shutdown(context.WithoutCancel(ctx)); err != nil {
			log.Print(err)
		}
	}}, nil
}

var errDatabase = errors.New("the database is busy")

// queryDatabase simulates a slow query that sometimes finds no row and
// occasionally fails.
func queryDatabase(ctx context.Context, id string) (string, error) {
	select {
	case <-time.After(time.Duration(rand.ExpFloat64() * float64(20*time.Millisecond))):
	case <-ctx.Done():
		return "", ctx.Err()
	}
	switch {
	case id[len(id)-1] == '7':
		return "", peercache.ErrNotFound
	case rand.IntN(100) == 0:
		return "", errDatabase
	}
	return "user " + id + strings.Repeat(" and more", rand.IntN(200)), nil
}

// generateTraffic issues requests until ctx is canceled. User IDs follow a Zipf
// distribution, so a few keys are hot.
func (p *peer) generateTraffic(ctx context.Context) {
	popular := rand.NewZipf(rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64())), 1.1, 10, 5000)
	for range time.Tick(2 * time.Millisecond) {
		if ctx.Err() != nil {
			return
		}
		p.serve(ctx, fmt.Sprint(popular.Uint64()))
	}
}

// serve simulates one application request. One request in 50 is a write.
func (p *peer) serve(ctx context.Context, id string) {
	ctx, span := p.tracer.Start(ctx, "GET /users/{id}")
	defer span.End()
	if rand.IntN(50) == 0 {
		// A real handler would report the error.
		_ = p.users.Set(ctx, id, "user "+id+", changed")
		return
	}
	_, _ = p.users.Get(ctx, id)
}
