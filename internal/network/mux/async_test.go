package mux

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// A completion is a Completer that records the calls of its methods.
type completion struct {
	replies chan Reply
	errs    chan error
	late    chan Pending
}

func newCompletion() *completion {
	return &completion{make(chan Reply, 2), make(chan error, 2), make(chan Pending, 2)}
}

func (c *completion) Overdue(p Pending) { c.late <- p }

func (c *completion) Complete(reply Reply, err error) {
	if err != nil {
		c.errs <- err
		return
	}
	c.replies <- reply
}

func (c *completion) requireNoFurtherCall(t *testing.T) {
	time.Sleep(time.Second)
	require.Zero(t, len(c.replies)+len(c.errs)+len(c.late))
}

// echoAfter returns a handler that replies after a delay.
func echoAfter(delay time.Duration) func(context.Context, Request, func(Reply) bool) Reply {
	return func(_ context.Context, req Request, _ func(Reply) bool) Reply {
		time.Sleep(delay)
		return Reply{Body: req.Body}
	}
}

func TestStartPassesOneResult(t *testing.T) {
	const limit = 20 * time.Millisecond
	start := func(t *testing.T, delay time.Duration) (*Conn, *completion) {
		c, _ := pair(t, Options{}, Options{Serve: echoAfter(delay)})
		then := newCompletion()
		require.NoError(t, c.Start(&Request{Body: []byte("body")}, limit, then))
		return c, then
	}
	t.Run("in time", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			_, then := start(t, limit-1)
			require.Equal(t, "body", string((<-then.replies).Body))
			then.requireNoFurtherCall(t)
		})
	})
	t.Run("late", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			_, then := start(t, 2*limit)
			pending := <-then.late
			require.Equal(t, limit, time.Since(began))
			then.requireNoFurtherCall(t) // The reply arrives before the call of Wait.
			reply, err := pending.Wait(t.Context(), nil)
			require.NoError(t, err)
			require.Equal(t, "body", string(reply.Body))
		})
	})
	t.Run("closed", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, then := start(t, limit/2)
			synctest.Wait()
			c.Abort(nil)
			requireSent(t, true, <-then.errs, ErrClosed)
			requireSent(t, false, c.Start(&Request{}, limit, then), ErrClosed)
			then.requireNoFurtherCall(t)
		})
	})
}

func TestStartRefusesChunkedRequest(t *testing.T) {
	c, _ := pair(t, Options{ChunkThreshold: 10}, Options{Serve: echo})
	requireSent(t, false, c.Start(&Request{Body: pattern(11)}, time.Hour, newCompletion()), ErrFull)
}

// A deferrer defers every request that it can, and reports each resumption.
type deferrer struct {
	limit    time.Duration
	deferred chan *Deferred
	resumed  chan context.Context
}

func newDeferrer(limit time.Duration) *deferrer {
	return &deferrer{limit, make(chan *Deferred, 10), make(chan context.Context, 10)}
}

func (h *deferrer) fast(req *Request) (Reply, bool) {
	d := new(Deferred)
	if !req.Defer(d, h.limit, h) {
		return Reply{}, false
	}
	h.deferred <- d
	return Reply{Body: []byte("ignored")}, true
}

func (h *deferrer) Resume(ctx context.Context, _ func(Reply) bool) Reply {
	h.resumed <- ctx
	return Reply{Body: []byte("resumed")}
}

// TestDeferredRequestEndsOnce checks each way in which a deferred request can end.
func TestDeferredRequestEndsOnce(t *testing.T) {
	const limit = 20 * time.Millisecond
	type fixture struct {
		d      *Deferred
		client *Conn
		cancel context.CancelFunc
	}
	for name, test := range map[string]struct {
		end       func(f fixture)
		after     time.Duration
		reply     string // empty if the call fails
		resumed   bool
		abandoned bool
	}{
		"reply":   {end: func(f fixture) { f.d.Reply(&Reply{Body: []byte("fast")}) }, reply: "fast"},
		"resume":  {end: func(f fixture) { f.d.Resume() }, reply: "resumed", resumed: true},
		"overdue": {end: func(fixture) {}, after: limit, reply: "resumed", resumed: true},
		"large reply": {
			end:   func(f fixture) { f.d.Reply(&Reply{Body: pattern(MaxFrameBody + 1)}) },
			reply: "resumed", resumed: true,
		},
		"canceled": {end: func(f fixture) { f.cancel() }, resumed: true, abandoned: true},
		"closed":   {end: func(f fixture) { f.client.Abort(nil) }, resumed: true, abandoned: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newDeferrer(limit)
				flusher := newTestFlusher(t)
				client, server := pair(t, Options{}, Options{Fast: h.fast, Flusher: flusher})
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				var d *Deferred
				go func() {
					d = <-h.deferred
					test.end(fixture{d, client, cancel})
				}()
				began := time.Now()
				reply, err := client.Call(ctx, Request{Body: pattern(100)}, nil)
				synctest.Wait()
				require.Equal(t, test.after, time.Since(began))
				require.Equal(t, test.reply == "", err != nil, err)
				require.Equal(t, test.reply, string(reply.Body))
				require.Equal(t, test.resumed, len(h.resumed) == 1)
				require.Equal(t, test.abandoned, d.Abandoned())

				frames := server.Stats().FramesOut
				d.Reply(&Reply{})
				d.Resume()
				time.Sleep(2 * limit)
				require.Equal(t, test.resumed, len(h.resumed) == 1)
				require.Equal(t, frames, server.Stats().FramesOut)
				require.Zero(t, server.Stats().Serving)
				require.Zero(t, flusher.load.Load())
			})
		})
	}
}

func TestResumerGetsTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newDeferrer(time.Millisecond)
		client, _ := pair(t, Options{}, Options{Fast: h.fast})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := client.Call(ctx, Request{}, nil)
		require.NoError(t, err)
		want, _ := ctx.Deadline()
		got, _ := (<-h.resumed).Deadline()
		require.WithinDuration(t, want, got, time.Millisecond)
	})
}

func TestDeferredRequestsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newDeferrer(time.Hour)
		client, server := pair(t, Options{}, Options{Fast: h.fast, Serve: echo, MaxInFlight: 1})
		first := newCompletion()
		require.NoError(t, client.Start(&Request{}, time.Hour, first))
		_, err := client.Call(t.Context(), Request{}, nil)
		requireRemote(t, wire.CodeBusy, err)

		time.AfterFunc(time.Second, func() { (<-h.deferred).Reply(&Reply{}) })
		require.NoError(t, server.Drain(t.Context()))
		synctest.Wait()
		require.Len(t, first.replies, 1, "Drain must wait for the deferred request")
	})
}
