package task

import (
	"context"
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
		p := NewSlot(ctx, sem, nil)
		require.True(t, p.TryAcquire())
		require.False(t, NewSlot(ctx, nil, sem).TryAcquire())

		p.Yield()() // A short yield keeps the permit.
		require.False(t, sem.tryAcquire())
		var parts sync.WaitGroup
		for i := range 5 {
			parts.Go(func() {
				resume := p.Yield()
				time.Sleep(time.Duration(20+i) * time.Millisecond)
				resume()
			})
		}
		time.Sleep(15 * time.Millisecond)
		require.True(t, sem.tryAcquire())
		time.Sleep(time.Second)
		sem.release()
		parts.Wait()
		require.False(t, sem.tryAcquire(), "the call should have reacquired its permit")
		p.Release()
		p.Release()
		require.True(t, sem.tryAcquire())
		require.False(t, sem.tryAcquire())
	})
}

// TestSemaphoreGrantOrder checks that permits go to waiters by priority
// and then in FIFO order, and that a cancelled waiter takes no permit.
func TestSemaphoreGrantOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sem := NewSemaphore(1)
		require.True(t, sem.tryAcquire())
		var order []int
		acquire := func(ctx context.Context, i int, priority Priority) *Slot {
			p := NewSlot(ctx, sem, nil)
			p.Raise(priority)
			go func() {
				if p.Acquire() == nil {
					order = append(order, i)
					p.Release()
				}
			}()
			synctest.Wait()
			return p
		}
		cancelled, cancel := context.WithCancel(t.Context())
		acquire(t.Context(), 5, Background)
		promoted := acquire(t.Context(), 4, Background)
		acquire(t.Context(), 2, Normal)
		acquire(cancelled, 0, Normal)
		acquire(t.Context(), 3, Normal).Raise(Background)
		acquire(t.Context(), 1, Normal).Raise(Urgent)
		promoted.Raise(Normal)
		cancel()
		synctest.Wait()
		sem.release()
		synctest.Wait()
		require.Equal(t, []int{1, 2, 3, 4, 5}, order)
		require.True(t, sem.tryAcquire())
	})
}
