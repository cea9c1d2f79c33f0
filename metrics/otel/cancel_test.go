package peercacheotel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"

	"github.com/peercache/peercache"
)

// hangUpAfter returns a context that is canceled after d. Its cause does not
// wrap context.Canceled, like the cause that an errgroup sets.
func hangUpAfter(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithCancelCause(t.Context())
	time.AfterFunc(d, func() { cancel(errors.New("client hung up")) })
	return ctx
}

// hungQuery returns when ctx ends. Like lib/pq, it returns an error that does
// not wrap the error of ctx.
func hungQuery(ctx context.Context) (string, error) {
	<-ctx.Done()
	return "", errors.New("pq: canceling statement due to user request")
}

// outcomes waits for all calls to end, and returns the outcomes of the spans
// with the given name, on both members: "ok", "canceled" or "error".
func (w *fixture) outcomes(name string) (all []string) {
	time.Sleep(time.Minute)
	for _, exporter := range w.spans {
		for _, s := range exporter.GetSpans() {
			switch {
			case s.Name != name:
			case s.Status.Code == codes.Error:
				all = append(all, "error")
			case slices.Contains(s.Attributes, attribute.Bool("peercache.canceled", true)):
				all = append(all, "canceled")
			default:
				all = append(all, "ok")
			}
		}
	}
	return all
}

// TestSpanOfCanceledLoad checks that a load is no error if its caller hangs up,
// unless the query had already run for a long time.
func TestSpanOfCanceledLoad(t *testing.T) {
	withTimeout := func(t *testing.T, d time.Duration) context.Context {
		ctx, cancel := context.WithTimeout(t.Context(), d)
		t.Cleanup(cancel)
		return ctx
	}
	wrappingQuery := func(ctx context.Context) (string, error) {
		<-ctx.Done()
		return "", fmt.Errorf("query: %w", ctx.Err())
	}
	failingQuery := func(context.Context) (string, error) { return "", errors.New("connection refused") }
	for _, test := range []struct {
		name  string
		ctx   func(*testing.T, time.Duration) context.Context
		after time.Duration
		query func(context.Context) (string, error)
		want  string
	}{
		{"hang-up", hangUpAfter, 100 * time.Millisecond, wrappingQuery, "canceled"},
		{"hang-up with the driver's error", hangUpAfter, 100 * time.Millisecond, hungQuery, "canceled"},
		{"late hang-up", hangUpAfter, 4 * time.Second, wrappingQuery, "error"},
		{"late hang-up with the driver's error", hangUpAfter, 4 * time.Second, hungQuery, "error"},
		{"deadline", withTimeout, 100 * time.Millisecond, hungQuery, "error"},
		{"failure", hangUpAfter, time.Second, failingQuery, "error"},
	} {
		for owner := range 2 {
			t.Run(fmt.Sprint(test.name, "/owner ", owner), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := newFixture(t, false)
					_, err := w.caches[0].GetOrLoad(test.ctx(t, test.after), w.keyOf(owner, "k"), test.query)
					require.Error(t, err)
					require.Equal(t, []string{test.want}, w.outcomes("peercache.load"))
					if test.want == "canceled" {
						require.NotContains(t, w.outcomes("peercache.get"), "error")
					}
				})
			})
		}
	}
}

// TestSpansOfRemoteHangUps checks the spans of Options.Load when callers on
// another member hang up. The owner lets some of the loads continue, which then
// succeed, and cancels the rest.
func TestSpansOfRemoteHangUps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t, false)
		var callers sync.WaitGroup
		for i := range 100 {
			key := w.keyOf(1, fmt.Sprint("slow", i, "-"))
			callers.Go(func() { _, _ = w.caches[0].Get(hangUpAfter(t, 100*time.Millisecond), key) })
		}
		callers.Wait()
		for _, name := range []string{"peercache.get", "peercache.load"} {
			outcomes := w.outcomes(name)
			require.Contains(t, outcomes, "canceled", name)
			require.NotContains(t, outcomes, "error", name)
		}
	})
}

// TestSpansOfUnansweredRequests checks that a request to a member that does not
// respond is canceled if its caller hangs up, and an error if the caller waits.
func TestSpansOfUnansweredRequests(t *testing.T) {
	type cache = *peercache.Cache[string]
	for op, call := range map[string]func(context.Context, cache, string){
		"get":   func(ctx context.Context, c cache, key string) { _, _ = c.Get(ctx, key) },
		"write": func(ctx context.Context, c cache, key string) { _ = c.Set(ctx, key, "v") },
		"clear": func(ctx context.Context, c cache, _ string) { _ = c.Clear(ctx) },
		"scan":  func(ctx context.Context, c cache, _ string) { _, _ = c.Len(ctx) },
	} {
		for want, after := range map[string]time.Duration{"canceled": 5 * time.Millisecond, "error": time.Minute} {
			t.Run(op+"/"+want, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := newFixture(t, false)
					key := w.keyOf(1, "k")
					w.cluster.Pause(1)
					defer w.cluster.Resume(1)
					call(hangUpAfter(t, after), w.caches[0], key)
					require.Equal(t, []string{want}, slices.Compact(w.outcomes("peercache."+op)))
				})
			})
		}
	}
}
