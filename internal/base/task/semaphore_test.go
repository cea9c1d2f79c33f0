package task

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestSlotIsReleasedWhileYielded checks that a slot is released while any
// goroutine of its call has yielded, and that the call reacquires exactly one
// permit afterwards.
func TestSlotIsReleasedWhileYielded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		sem := NewSemaphore(1)
		other := &waiter{sem: sem}
		p := NewSlot(ctx, sem, nil)
		require.True(t, p.TryAcquire())
		require.False(t, NewSlot(ctx, nil, sem).TryAcquire())

		p.Yield()() // A short yield keeps the permit.
		require.False(t, other.tryAcquire(Normal))
		var parts sync.WaitGroup
		for i := range 5 {
			parts.Go(func() {
				resume := p.Yield()
				time.Sleep(time.Duration(20+i) * time.Millisecond)
				resume()
			})
		}
		time.Sleep(15 * time.Millisecond)
		require.True(t, other.tryAcquire(Normal))
		time.Sleep(time.Second)
		other.release(ctx)
		parts.Wait()
		require.False(t, other.tryAcquire(Normal), "the call should have reacquired its permit")
		p.Release()
		p.Release()
		require.True(t, other.tryAcquire(Normal))
		require.False(t, other.tryAcquire(Normal))
	})
}
