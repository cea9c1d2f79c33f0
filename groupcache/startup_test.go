package groupcache

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// Concurrent Gets of an uncached key in one process cause exactly one load, no
// matter when they begin during cluster startup.
func TestColdKeyDuringClusterStartup(t *testing.T) {
	long.Scale(t)
	sizes := []int{2, 3}
	for _, size := range sizes {
		for _, stagger := range []time.Duration{0, 7 * time.Millisecond, 40 * time.Millisecond} {
			for _, target := range []int{0, size - 1} {
				t.Run(
					fmt.Sprint(size, " processes, ", stagger, " apart, reading from process ", target),
					func(t *testing.T) {
						for delay := time.Duration(0); delay < 300*time.Millisecond; delay += 46 * time.Millisecond {
							synctest.Test(t, func(t *testing.T) {
								loads := countColdLoads(t, size, target, stagger, delay)
								if loads != 1 {
									t.Errorf("delay %v: got %d loads, want 1", delay, loads)
								}
							})
						}
					},
				)
			}
		}
	}
}

func countColdLoads(t *testing.T, size, target int, stagger, delay time.Duration) int64 {
	nw := peercachetest.NewNetwork()
	nw.DelayAll(time.Millisecond)
	var loads atomic.Int64
	getter := GetterFunc(func(_ context.Context, _ string, dest Sink) error {
		n := loads.Add(1)
		time.Sleep(30 * time.Millisecond)
		return dest.SetString(fmt.Sprint("value ", n))
	})
	processes := make([]*process, size)
	var starts sync.WaitGroup
	started := make(chan struct{})
	for i := range processes {
		starts.Go(func() {
			time.Sleep(time.Duration(i) * stagger)
			processes[i] = startProcess(t, nw, i, urls(size)...)
			processes[i].group = processes[i].r.newGroup("cold", 8<<20, getter, GroupOptions{})
			if i == target {
				close(started)
			}
		})
	}
	<-started
	time.Sleep(delay)
	var wg sync.WaitGroup
	for caller := range 40 {
		wg.Go(func() {
			time.Sleep(time.Duration(caller) * 3 * time.Millisecond)
			_, err := processes[target].get("key")
			require.NoError(t, err)
		})
	}
	wg.Wait()
	starts.Wait()
	return loads.Load()
}
