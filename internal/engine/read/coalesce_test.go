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
	"github.com/peercache/peercache/internal/state/store"
)

// A coalescerFixture is a coalescer with one request in flight and several
// callers queued behind it.
type coalescerFixture struct {
	coalescer *coalescer
	first     sharedRequest // in flight
	requests  atomic.Int64  // number of requests sent for the queued callers
	results   chan Result
	claim     *protocol.Claim // if not nil, the answer to the first of these requests
	dropped   int             // number of dropped attempts
}

const coalescedCallers = 5

func newCoalescerFixture(ctx context.Context, t *testing.T) *coalescerFixture {
	member := local.New(
		local.Options{Name: "test", Clock: clock.NewSystem(), Interval: time.Second, Timeout: 5 * time.Second},
	)
	t.Cleanup(member.Tasks.Close)
	c := &coalescerFixture{results: make(chan Result, coalescedCallers)}
	c.coalescer = newCoalescer(member, c)
	require.True(t, c.coalescer.tryStart(&c.first))
	require.True(t, c.isBusy())
	for range coalescedCallers {
		q := c.coalescer.join(ctx, 0, queueKey{}, 0, c.fetch)
		go func() {
			r, _ := c.coalescer.await(ctx, q, 0)
			c.results <- r
		}()
	}
	synctest.Wait()
	return c
}

func (c *coalescerFixture) fetch(_ context.Context, shared *sharedRequest) Result {
	r := resultOf(protocol.Entry{Value: []byte("new")})
	if c.requests.Add(1) == 1 && c.claim != nil {
		r = Result{claim: c.claim}
	}
	c.coalescer.finish(shared, &r, false)
	return r
}

func (c *coalescerFixture) mayOvertake(int) bool { return true }

func (c *coalescerFixture) isPrimarySending(int) bool { return false }

func (c *coalescerFixture) dropClaims(_ *store.Namespace, results ...Result) {
	c.dropped += results[0].claim.Count
}

func (c *coalescerFixture) isBusy() bool { return !c.coalescer.tryStart(new(sharedRequest)) }

func TestEachAttemptGoesToOneCaller(t *testing.T) {
	for _, attempts := range []int{1, coalescedCallers, coalescedCallers + 2} {
		synctest.Test(t, func(t *testing.T) {
			c := newCoalescerFixture(t.Context(), t)
			c.claim = &protocol.Claim{First: 100, Count: attempts}
			c.coalescer.finish(&c.first, &Result{}, false)
			synctest.Wait()
			held := make(map[uint64]bool)
			for range coalescedCallers {
				if r := <-c.results; !r.Found {
					require.False(t, held[r.claim.First])
					held[r.claim.First] = true
				}
			}
			require.Len(t, held, min(attempts, coalescedCallers))
			require.Equal(t, attempts-len(held), c.dropped)
		})
	}
}

// Queued callers must not use the request in flight, because its response may
// predate a write that they have observed.
func TestCallersShareTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoalescerFixture(t.Context(), t)
		require.Zero(t, c.requests.Load())
		c.coalescer.finish(&c.first, new(resultOf(protocol.Entry{Value: []byte("old")})), false)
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
		c.coalescer.finish(&c.first, &Result{Err: &protocol.LoadError{Err: errors.New("no rows")}}, false)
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
		c.coalescer.setLoading(&c.first, true)
		for range coalescedCallers {
			require.Equal(t, "new", string((<-c.results).Entry.Value))
		}
		require.EqualValues(t, 1, c.requests.Load())

		synctest.Wait()
		require.False(t, c.isBusy(), "start another request")
		c.coalescer.finish(&c.first, &Result{}, false)
		require.True(t, c.isBusy(), "the overtaken request must not end a later request")
	})
}

func TestNoRequestIsSentForCancelledCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		c := newCoalescerFixture(ctx, t)
		cancel()
		c.coalescer.finish(&c.first, &Result{}, false)
		for range coalescedCallers {
			require.ErrorIs(t, (<-c.results).Err, context.Canceled)
		}
		require.Zero(t, c.requests.Load())
		require.False(t, c.isBusy())
	})
}
