package task

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestPlacesOfCallsThatWait: a call that waits for others has no place for that time, whichever of
// its parts wait, and takes no more than one.
func TestSlotIsReleasedWhileYielded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		sem := NewSemaphore(1)
		p := NewSlot(ctx, sem, nil)
		require.True(t, p.TryAcquire())
		require.False(t, NewSlot(ctx, nil, sem).TryAcquire())

		p.Yield()() // not for long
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
		require.False(t, sem.tryAcquire(), "it goes on")
		p.Release()
		p.Release()
		require.True(t, sem.tryAcquire())
		require.False(t, sem.tryAcquire())
	})
}

// TestPlacesAreGivenInTurn, but that calls go first that others wait for. One that gives up takes
// none.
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
