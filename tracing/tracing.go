// Package tracing defines hooks for tracing cache requests across processes. To
// use OpenTelemetry, import the module metrics/otel, which implements these
// hooks. Use this package directly to integrate another tracing system.
package tracing

import "context"

// A Tracer observes every request that a node sends to another member on behalf
// of a caller, and every loader call. Cache hits in the local process are not
// traced. Install a Tracer with
// [github.com/peercache/peercache.Node.SetTracer].
//
// All three functions must be set and must be safe for concurrent use. Requests
// wait for them, so they should not block. Each call runs on its own goroutine. If
// a call takes more than 100 ms, its request continues, and the node traces no new
// operations until the call has returned.
type Tracer struct {
	// Start is called before a request is sent or a loader is called. The
	// operation runs with the returned context. When the operation finishes,
	// the returned function is called with the operation's error.
	//
	// An error that wraps [context.Canceled] is no failure: the caller has hung
	// up, or no longer needs the result. A loader's error is wrapped accordingly,
	// whatever the database driver returns. A load that had run for 3 seconds
	// when it was canceled has failed.
	Start func(ctx context.Context, s Span) (spanCtx context.Context, end func(error))

	// Inject serializes the trace context of ctx, such as a trace ID, for an
	// outgoing request. A result longer than [MaxCarried] bytes is not sent.
	Inject func(ctx context.Context) (carried string)

	// Extract is called on the member that receives a request, with the string
	// that Inject returned on the sender. The request, including any loader
	// call, is served with the returned context. Extract is skipped for requests
	// that cannot reach a loader or start a span, such as hits and small writes.
	Extract func(ctx context.Context, carried string) context.Context
}

// MaxCarried is the maximum length in bytes of the trace context that is sent
// with a request.
const MaxCarried = 256

// A Span describes a traced operation: a request to another member or a loader
// call. Keys may be secrets, so a Tracer should not export Key by default.
type Span struct {
	// Op is "get", "write", "clear" or "scan" for a request, and "load" for a
	// loader call.
	Op    string
	Cache string // name of the cache
	Peer  string // name of the member that receives the request; empty for "load"
	Key   string // the key, or the first key of a batch; empty if there is no key
	Keys  int    // number of keys; 0 for "clear" and "scan"
}
