package tracing_test

import (
	"context"
	"fmt"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/tracing"
)

// requestKey is the context key for the name of a request.
type requestKey struct{}

func ExampleTracer() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		panic(err)
	}
	defer node.Close()
	node.SetTracer(&tracing.Tracer{
		Start: func(ctx context.Context, s tracing.Span) (context.Context, func(error)) {
			fmt.Println(ctx.Value(requestKey{}), "begins:", s.Op, s.Cache, s.Key)
			return ctx, func(err error) { fmt.Println(ctx.Value(requestKey{}), "ends:", err) }
		},
		// Inject and Extract propagate the request name to other members and
		// their loaders.
		Inject: func(ctx context.Context) string {
			name, _ := ctx.Value(requestKey{}).(string)
			return name
		},
		Extract: func(ctx context.Context, carried string) context.Context {
			return context.WithValue(ctx, requestKey{}, carried)
		},
	})

	users, err := peercache.New(node, "users", peercache.Options[string]{
		Load: func(_ context.Context, id string) (string, error) { return "user " + id, nil },
	})
	if err != nil {
		panic(err)
	}
	_, err = users.Get(context.WithValue(ctx, requestKey{}, "request 7"), "42")
	if err != nil {
		panic(err)
	}
	// Output:
	// request 7 begins: load users 42
	// request 7 ends: <nil>
}
