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

// TestSemaphoreGrantOrder checks that permits go to prioritized waiters first
// and then in FIFO order, and that a cancelled waiter takes no permit.
func TestSemaphoreGrantOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sem := NewSemaphore(1)
		require.True(t, sem.tryAcquire())
		var order []int
		acquire := func(ctx context.Context, i int) *Slot {
			p := NewSlot(ctx, sem, nil)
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
		acquire(t.Context(), 2)
		acquire(cancelled, 0)
		acquire(t.Context(), 3)
		acquire(t.Context(), 1).Prioritize()
		cancel()
		synctest.Wait()
		sem.release()
		synctest.Wait()
		require.Equal(t, []int{1, 2, 3}, order)
		require.True(t, sem.tryAcquire())
	})
}
