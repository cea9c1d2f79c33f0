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
func TestPlacesOfCallsThatWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		places := NewSemaphore(1)
		p := NewSlot(ctx, places, nil)
		require.True(t, p.Try())
		require.False(t, NewSlot(ctx, nil, places).Try())

		p.Away()() // not for long
		require.False(t, places.try())
		var parts sync.WaitGroup
		for i := range 5 {
			parts.Go(func() {
				back := p.Away()
				time.Sleep(time.Duration(20+i) * time.Millisecond)
				back()
			})
		}
		time.Sleep(15 * time.Millisecond)
		require.True(t, places.try())
		time.Sleep(time.Second)
		places.give()
		parts.Wait()
		require.False(t, places.try(), "it goes on")
		p.Free()
		p.Free()
		require.True(t, places.try())
		require.False(t, places.try())
	})
}

// TestPlacesAreGivenInTurn, but that calls go first that others wait for. One that gives up takes
// none.
func TestPlacesAreGivenInTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		places := NewSemaphore(1)
		require.True(t, places.try())
		var order []int
		ask := func(ctx context.Context, i int) *Slot {
			p := NewSlot(ctx, places, nil)
			go func() {
				if p.Take() == nil {
					order = append(order, i)
					p.Free()
				}
			}()
			synctest.Wait()
			return p
		}
		gone, cancel := context.WithCancel(t.Context())
		ask(t.Context(), 2)
		ask(gone, 0)
		ask(t.Context(), 3)
		ask(t.Context(), 1).Hurry()
		cancel()
		synctest.Wait()
		places.give()
		synctest.Wait()
		require.Equal(t, []int{1, 2, 3}, order)
		require.True(t, places.try())
	})
}
