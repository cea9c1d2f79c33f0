package peercacheotel_test

import (
	"context"
	"fmt"
	"log"

	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/peercache/peercache"
	peercacheotel "github.com/peercache/peercache/metrics/otel"
)

func ExampleStart() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	// a real program would export to a collector
	exporter := tracetest.NewInMemoryExporter()
	stop, err := peercacheotel.Start(node, peercacheotel.Options{
		TracerProvider: sdktrace.NewTracerProvider(sdktrace.WithSyncer(exporter)),
	})
	if err != nil {
		log.Panic(err)
	}
	defer stop()

	users, err := peercache.New(node, "users", peercache.Options[string]{
		Load: func(ctx context.Context, id string) (string, error) { return "user " + id, nil },
	})
	if err != nil {
		log.Panic(err)
	}
	for range 10 { // the first Get loads the value; the other nine are hits
		if _, err := users.Get(ctx, "42"); err != nil {
			log.Panic(err)
		}
	}
	for _, span := range exporter.GetSpans() {
		fmt.Println(span.Name, span.Attributes[0].Value.AsString())
	}
	// Output: peercache.load users
}
