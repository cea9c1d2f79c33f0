package task

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func (w *Workers) idleCount() int {
	synctest.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.idle)
}

func TestWorkersAreReusedAndRetired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w Workers
		for range 10 {
			w.Go(func() {})
			require.Equal(t, 1, w.idleCount())
		}
		w.Go(runtime.Goexit)
		require.Zero(t, w.idleCount())

		// Each function blocks until all functions have started, so Go must not
		// queue any function.
		var started sync.WaitGroup
		started.Add(2 * maxIdleWorkers)
		for range 2 * maxIdleWorkers {
			w.Go(func() {
				started.Done()
				started.Wait()
			})
		}
		require.Equal(t, maxIdleWorkers, w.idleCount())
		time.Sleep(workerIdleTime)
		require.Zero(t, w.idleCount())
	})
}

func TestWorkersWaitForNestedFunctions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w Workers
		start := time.Now()
		w.Go(func() {})
		w.Go(func() {
			time.Sleep(time.Millisecond)
			w.Go(func() { time.Sleep(time.Millisecond) })
		})
		w.Wait()
		require.Equal(t, 2*time.Millisecond, time.Since(start))
	})
}
