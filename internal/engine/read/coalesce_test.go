package read

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/local"
)

// A coalescerFixture is a coalescer with one request in flight and several
// callers queued behind it.
type coalescerFixture struct {
	coalescer *coalescer
	key       fetchKey
	first     uint64       // ID of the request in flight
	requests  atomic.Int64 // number of requests sent for the queued callers
	results   chan Result
}

const coalescedCallers = 5

func newCoalescerFixture(ctx context.Context, t *testing.T) *coalescerFixture {
	member := local.New(
		local.Options{Name: "test", Clock: clock.NewSystem(), Interval: time.Second, Timeout: 5 * time.Second},
	)
	t.Cleanup(member.Tasks.Close)
	c := &coalescerFixture{
		coalescer: newCoalescer(member, func(int) bool { return true }),
		results:   make(chan Result, coalescedCallers),
	}
	c.first, _ = c.coalescer.tryStart(0, c.key)
	require.True(t, c.isBusy())
	for range coalescedCallers {
		go func() {
			c.results <- c.coalescer.joinNext(ctx, 0, c.key, func(context.Context, time.Duration) (Result, bool) {
				c.requests.Add(1)
				return resultOf(protocol.Entry{Value: []byte("new")}), false
			})
		}()
	}
	synctest.Wait()
	return c
}

func (c *coalescerFixture) isBusy() bool {
	_, started := c.coalescer.tryStart(0, c.key)
	return !started
}

// Queued callers must not use the request in flight, because its response may
// predate a write that they have observed.
func TestCallersShareTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoalescerFixture(t.Context(), t)
		require.Zero(t, c.requests.Load())
		c.coalescer.finish(0, c.key, c.first, resultOf(protocol.Entry{Value: []byte("old")}), false)
		for range coalescedCallers {
			require.Equal(t, "new", string((<-c.results).Entry.Value))
		}
		require.EqualValues(t, 1, c.requests.Load())
	})
}

// An error such as sql.ErrNoRows can be as outdated as a value.
func TestCallersDoNotShareAnEarlierError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoalescerFixture(t.Context(), t)
		c.coalescer.finish(0, c.key, c.first, Result{Err: &protocol.LoadError{Err: errors.New("no rows")}}, false)
		for range coalescedCallers {
			require.NoError(t, (<-c.results).Err)
		}
	})
}

func TestCallersOvertakeOnlyARequestThatWaitsForALoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoalescerFixture(t.Context(), t)
		time.Sleep(time.Minute)
		require.Empty(t, c.results)
		c.coalescer.markLoading(0, c.key)
		for range coalescedCallers {
			require.Equal(t, "new", string((<-c.results).Entry.Value))
		}
		require.EqualValues(t, 1, c.requests.Load())

		synctest.Wait()
		require.False(t, c.isBusy(), "start another request")
		c.coalescer.finish(0, c.key, c.first, Result{}, false)
		require.True(t, c.isBusy(), "the overtaken request must not end a later request")
	})
}

func TestNoRequestIsSentForCancelledCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		c := newCoalescerFixture(ctx, t)
		cancel()
		c.coalescer.finish(0, c.key, c.first, Result{}, false)
		for range coalescedCallers {
			require.ErrorIs(t, (<-c.results).Err, context.Canceled)
		}
		require.Zero(t, c.requests.Load())
		require.False(t, c.isBusy())
	})
}
