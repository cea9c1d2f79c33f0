package task

import (
	"context"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestFeedDropsOldestValues(t *testing.T) {
	const size = 100
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f := NewFeed[int](size)
		release := make(chan struct{})
		var delivered []int
		var panics []any
		go f.Run(ctx, NewCallbacks(), Func{Name: "a callback"}, func(i int) {
			if i == -1 {
				<-release
			}
			delivered = append(delivered, i)
			switch i {
			case 20:
				panic("callback panic")
			case 21:
				runtime.Goexit()
			}
		}, func(p *PanicError) { panics = append(panics, p.Value) })
		f.Push(-1)
		synctest.Wait() // wait until the callback blocks on the first value
		for i := range size + 10 {
			f.Push(i)
		}
		require.EqualValues(t, 10, f.Dropped())
		close(release)
		synctest.Wait()
		require.Len(t, delivered, size+1)
		require.Equal(t, 10, delivered[1])
		require.True(t, slices.IsSorted(delivered))
		require.Equal(t, []any{"callback panic", ErrGoexit}, panics)
	})
}
