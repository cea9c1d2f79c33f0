package local

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/tracing"
)

func newTracedMember(t testing.TB, start func(), end func(error)) *Member {
	l := New(Options{Timeout: time.Second, Clock: clock.NewSystem(), Log: slog.New(slog.DiscardHandler)})
	t.Cleanup(l.Tasks.Close)
	l.Tracer.Store(&tracing.Tracer{Start: func(ctx context.Context, _ tracing.Span) (context.Context, func(error)) {
		start()
		return ctx, end
	}})
	return l
}

func TestBlockedTracerIsSuspendedUntilItReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var ended atomic.Int64
		release := make(chan struct{})
		l := newTracedMember(t, func() { <-release }, func(error) { ended.Add(1) })
		trace := func() time.Duration {
			start := time.Now()
			_, end := l.Trace(t.Context(), tracing.Span{})
			end(nil)
			return time.Since(start)
		}
		require.Equal(t, tracerTimeout, trace())
		require.Zero(t, trace())
		close(release)
		synctest.Wait()
		require.EqualValues(t, 1, ended.Load(), "the late span must end")
		trace()
		require.EqualValues(t, 2, ended.Load())
	})
}

func BenchmarkTrace(b *testing.B) {
	l := newTracedMember(b, func() {}, noopEnd)
	for b.Loop() {
		_, end := l.Trace(b.Context(), tracing.Span{})
		end(nil)
	}
}
