package mux

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/task"
)

func newTestFlusher(t *testing.T) *Flusher {
	tasks := task.NewGroup()
	t.Cleanup(func() {
		tasks.Close()
		tasks.Wait()
	})
	return NewFlusher(tasks, func(value any, _ []byte) { t.Errorf("job panicked: %v", value) })
}

// flushedConn returns a TCP connection that uses f, and whose peer echoes requests.
func flushedConn(t *testing.T, f *Flusher) *Conn {
	c, _ := loopback(t, Options{Flusher: f}, Options{Serve: echo})
	if c.direct == nil {
		t.Skip("this platform has no non-blocking writes")
	}
	eventually(t, func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.out.idle
	})
	return c
}

// batches returns the number of batches that c has written.
func batches(c *Conn) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.out.batch - 1
}

func TestLoneCallIsWrittenByItsCaller(t *testing.T) {
	c := flushedConn(t, newTestFlusher(t))
	then := newCompletion()
	require.NoError(t, c.Start(&Request{}, time.Hour, then))
	require.Positive(t, c.Stats().BytesOut)
	<-then.replies
}

type jobFunc func()

func (j jobFunc) Run() { j() }

func TestFramesOfOneReadShareAWrite(t *testing.T) {
	f := newTestFlusher(t)
	conns := []*Conn{flushedConn(t, f), flushedConn(t, f)}
	var calls []*completion
	start := func() {
		for _, c := range conns {
			then := newCompletion()
			if err := c.Start(&Request{}, time.Hour, then); err != nil {
				t.Error(err)
			}
			calls = append(calls, then)
		}
	}
	f.beginRead()
	for range 10 {
		start()
	}
	posted := make(chan struct{})
	f.Post(jobFunc(func() {
		start()
		close(posted)
	}))
	require.Zero(t, batches(conns[0])+batches(conns[1]))
	f.endRead()
	<-posted
	for _, then := range calls {
		<-then.replies
	}
	require.EqualValues(t, 1, batches(conns[0]))
	require.EqualValues(t, 1, batches(conns[1]))
	require.Zero(t, f.load.Load())
}

func TestSlowReaderDelaysNoCaller(t *testing.T) {
	f := newTestFlusher(t)
	c := flushedConn(t, f)
	f.beginRead()
	defer f.endRead()
	for _, load := range []int64{0, quietLoad + 1} {
		f.addLoad(load)
		_, err := c.Call(t.Context(), Request{}, nil)
		require.NoError(t, err)
	}
}

func TestPanicInJobIsReported(t *testing.T) {
	f := newTestFlusher(t)
	panics := make(chan any, 1)
	ran := make(chan struct{})
	f.onPanic = func(value any, _ []byte) { panics <- value }
	f.Post(jobFunc(func() { panic("fault") }))
	f.Post(jobFunc(func() { close(ran) }))
	require.Equal(t, "fault", <-panics)
	<-ran
}

func TestPeerThatDoesNotReadDelaysNoOtherPeer(t *testing.T) {
	f := newTestFlusher(t)
	healthy := flushedConn(t, f)
	cn, sn := tcpPair(t)
	defer sn.Close()
	stuck := New(cn, Options{Flusher: f, WriteTimeout: time.Hour})
	defer stuck.Close()
	// Fill the socket and the write queue. The unanswered calls keep the node busy.
	for fullInARow := 0; fullInARow < 100; {
		fullInARow++
		if stuck.Start(&Request{Body: pattern(16 << 10)}, time.Hour, newCompletion()) == nil {
			fullInARow = 0
		}
		reply, err := healthy.Call(t.Context(), Request{Body: []byte("body")}, nil)
		require.NoError(t, err)
		require.Equal(t, "body", string(reply.Body))
	}
	require.NoError(t, stuck.Err())
}

func TestStarvedNodeCountsAsQuiet(t *testing.T) {
	f := newTestFlusher(t)
	f.addLoad(quietLoad + 1)
	require.True(t, f.isBusyLocked())
	f.starvedAt = time.Now().Add(time.Hour)
	require.False(t, f.isBusyLocked())
	f.starvedAt = time.Now().Add(-starvedPause)
	require.True(t, f.isBusyLocked())
}

// The replies of a closing node must still be written.
func TestFlusherWithoutGoroutine(t *testing.T) {
	f := newTestFlusher(t)
	f.addLoad(quietLoad + 1)
	f.tasks.Close()
	c, _ := loopback(t, Options{Flusher: f}, Options{Flusher: f, Fast: func(*Request) (Reply, bool) {
		return Reply{Code: 7}, true
	}})
	reply, err := c.Call(t.Context(), Request{}, nil)
	require.NoError(t, err)
	require.EqualValues(t, 7, reply.Code)
}
